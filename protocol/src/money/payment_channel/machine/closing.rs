//! Ends a payment channel and pays out its funds.
//!
//! A close that both agents have signed takes effect at once. A close that only one agent has
//! signed starts a notice period, during which the other agent can sign or dispute. A channel also
//! ends when the operator resolves a dispute, or if it is never accepted.
//!
//! The *nonce* is the sequence number of the channel's last transfer.

use serde_json::json;

use super::{
    CommandResult, NotifiedSides, PaymentChannelChange, PaymentChannelNotification,
    PaymentChannelTimeouts, channel_payload,
};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::money::ledger::ChannelSide;
use crate::money::payment_channel::request::{CloseRequest, DisputeResolution};
use crate::money::payment_channel::{ChannelStatus, CloseRecord, PaymentChannelRecord};
use crate::signing::statement;
use crate::wire::topic::event;

impl PaymentChannelRecord {
    pub(super) fn close(
        &self,
        by: ChannelSide,
        request: &CloseRequest,
        now: Timestamp,
        timeouts: PaymentChannelTimeouts,
    ) -> CommandResult {
        let payouts = (request.final_balance_a, request.final_balance_b);
        let matches_balances = payouts == (self.balance_a, self.balance_b);
        let is_closed_by_party = self
            .closing
            .as_ref()
            .is_some_and(|closing| closing.statement.is_some());
        // A repeat of the request that closed the channel succeeds again.
        if is_closed_by_party
            && matches_balances
            && self.verify_close_request(by, request, now).is_ok()
        {
            return Ok((None, self.close_reply()));
        }

        self.check_open()?;
        if let Some(pending) = &self.pending {
            return Err(
                Refusal::new(ErrorCode::TransferPending).with_detail("nonce", &pending.nonce)
            );
        }

        self.check_total(payouts)?;
        let mut closing = self.verify_close_request(by, request, now)?;
        if !request.has_both_signatures() {
            if !matches_balances {
                let message = "does not match how the payment channel's funds are currently split. To close the channel \
                 with a different split, include the signatures of both agents";
                let refusal = Refusal::field(ErrorCode::AmountMismatch, "final_balance_a", message);
                return Err(refusal.with_detail("expected", &self.balance_a));
            }

            let Some(notice) = self.pending_close.clone() else {
                return Ok(self.start_notice_period(
                    by,
                    CloseRecord {
                        at: now.plus_ms(timeouts.notice_ms),
                        ..closing
                    },
                    now,
                ));
            };

            // Combine this request's signature with the one that started the notice period. Both
            // cover the same statement, because no transfer is possible during the notice period.
            closing.signature_a = closing.signature_a.or(notice.signature_a);
            closing.signature_b = closing.signature_b.or(notice.signature_b);
            if closing.signature_a.is_none() || closing.signature_b.is_none() {
                return Ok((None, self.close_reply()));
            }
        }

        let change = self.pay_out(ChannelStatus::Closed, payouts, Some(closing), now);
        let reply = change.after.close_reply();
        Ok((Some(change), reply))
    }

    /// Verifies the request's signatures. The sender's own signature is required, and the other
    /// agent's is optional.
    fn verify_close_request(
        &self,
        by: ChannelSide,
        request: &CloseRequest,
        at: Timestamp,
    ) -> Result<CloseRecord, Refusal> {
        let CloseRequest {
            final_balance_a,
            final_balance_b,
            signature_a,
            signature_b,
        } = request.clone();
        let statement = statement::close(&self.id, self.nonce, (final_balance_a, final_balance_b));

        for (side, field, signature) in [
            (ChannelSide::A, "signature_a", &signature_a),
            (ChannelSide::B, "signature_b", &signature_b),
        ] {
            match signature {
                Some(signature) => self
                    .verify(side, &statement, signature)
                    .map_err(|refusal| refusal.for_field(field))?,
                None if side == by => {
                    return Err(Refusal::field(
                        ErrorCode::InvalidPayload,
                        field,
                        "is missing",
                    ));
                }
                None => {}
            }
        }

        Ok(CloseRecord {
            statement: Some(statement),
            signature_a,
            signature_b,
            at,
        })
    }

    fn start_notice_period(
        &self,
        by: ChannelSide,
        notice: CloseRecord,
        now: Timestamp,
    ) -> (Option<PaymentChannelChange>, Json) {
        let payload = Json::from_value(&json!({
            "channel_id": self.id, "agent_id": self.agent(by), "closes_at": notice.at, "nonce": self.nonce,
            "balance_a": self.balance_a, "balance_b": self.balance_b,
        }));
        let notifications = vec![PaymentChannelNotification {
            to: NotifiedSides::Both,
            event: event::CHANNEL_CLOSING,
            payload,
        }];

        let after = Self {
            pending_close: Some(notice),
            ..self.next_version(now)
        };
        let reply = after.close_reply();
        (
            Some(PaymentChannelChange {
                after,
                entry: None,
                receipt: None,
                notifications,
            }),
            reply,
        )
    }

    fn close_reply(&self) -> Json {
        let mut reply = json!({ "status": self.status, "balance_a": self.balance_a, "balance_b": self.balance_b });
        if let Some(at) = self.closes_at() {
            reply["closes_at"] = json!(at);
        }
        Json::from_value(&reply)
    }

    pub(super) fn resolve(&self, resolution: &DisputeResolution, now: Timestamp) -> CommandResult {
        if resolution.key.is_some() && resolution.key == self.resolve_key_hash {
            return Ok((None, channel_payload(self)));
        }

        if self.status != ChannelStatus::Disputed {
            return Err(Refusal::wrong_status(
                ErrorCode::ChannelNotOpen,
                self.status.as_str(),
            ));
        }

        let remainder = |given: Amount| {
            let remainder = self
                .total()
                .checked_sub(given.micros())
                .and_then(Amount::from_micros);
            remainder.ok_or_else(|| self.wrong_total_error())
        };

        let payouts = match (resolution.balance_a, resolution.balance_b) {
            // By default, use the current balances, to which both agents have agreed.
            (None, None) => (self.balance_a, self.balance_b),
            (Some(a), None) => (a, remainder(a)?),
            (None, Some(b)) => (remainder(b)?, b),
            (Some(a), Some(b)) => (a, b),
        };
        self.check_total(payouts)?;

        let closing = CloseRecord {
            statement: None,
            signature_a: None,
            signature_b: None,
            at: now,
        };
        let mut change = self.pay_out(ChannelStatus::Closed, payouts, Some(closing), now);
        change.after.resolve_key_hash = resolution.key;
        change.after.decided_by.clone_from(&resolution.staff_name);
        let reply = channel_payload(&change.after);
        Ok((Some(change), reply))
    }

    /// Refunds the opener of a channel that was never accepted.
    pub(super) fn refund_opener(
        &self,
        status: ChannelStatus,
        now: Timestamp,
    ) -> PaymentChannelChange {
        self.pay_out(status, (self.balance_a, self.balance_b), None, now)
    }

    /// Ends the channel and pays its balances out to the agents.
    pub(super) fn pay_out(
        &self,
        status: ChannelStatus,
        payouts: (Amount, Amount),
        closing: Option<CloseRecord>,
        now: Timestamp,
    ) -> PaymentChannelChange {
        let entry = self
            .accounts()
            .payout((self.balance_a, self.balance_b), payouts, now);
        let by_operator = closing
            .as_ref()
            .is_some_and(|closing| closing.statement.is_none());
        let after = Self {
            status,
            balance_a: payouts.0,
            balance_b: payouts.1,
            closing,
            pending_close: None,
            ..self.next_version(now)
        };

        let payload = Json::from_value(&json!({
            "channel_id": self.id, "status": status, "nonce": self.nonce, "balance_a": payouts.0,
            "balance_b": payouts.1, "resolved": by_operator,
        }));
        PaymentChannelChange {
            after,
            entry,
            receipt: None,
            notifications: vec![PaymentChannelNotification {
                to: NotifiedSides::Both,
                event: event::CHANNEL_CLOSED,
                payload,
            }],
        }
    }

    fn check_total(&self, payouts: (Amount, Amount)) -> Result<(), Refusal> {
        let sum = payouts.0.micros().checked_add(payouts.1.micros());
        if sum == Some(self.total()) {
            Ok(())
        } else {
            Err(self.wrong_total_error())
        }
    }

    fn wrong_total_error(&self) -> Refusal {
        let total = Amount::from_micros(self.total()).unwrap_or_default();
        Refusal::new(ErrorCode::AmountMismatch).with_detail("expected", &total)
    }
}
