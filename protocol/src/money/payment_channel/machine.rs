//! The state machine of a payment channel, in which two agents move deposited money between their
//! sides. This file handles acceptance, transfers, disputes and timeouts.
//!
//! A transfer takes two commands. The payer signs and *proposes* it, and the payee countersigns and
//! *acknowledges* it.
//!
//! If one agent closes the channel alone, a *notice period* begins, during which the other agent
//! can dispute the close.

mod closing;

use serde::Serialize;
use serde_json::json;

use super::receipt::{TransferReceipt, check_same_amount};
use super::request::{
    CloseRequest, DisputeRequest, DisputeResolution, RejectTransferRequest, SignedTransfer,
};
use super::{ChannelStatus, CoSignedTransfer, Dispute, PaymentChannelRecord, TransferProposal};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::money::ledger::{ChannelSide, LedgerEntry};
use crate::signing::PublicKey;
use crate::wire::topic::event;

/// An action of one of the channel's two agents.
#[derive(Clone, Debug)]
pub enum PaymentChannelAction {
    /// The invited agent accepts the channel. The value is that agent's public key.
    Accept(Option<PublicKey>),
    /// Before acceptance: the opener withdraws the channel, or the other side declines it.
    Cancel,
    Propose(SignedTransfer),
    /// The payee countersigns the pending transfer.
    Acknowledge(SignedTransfer),
    /// Declines or withdraws the pending transfer.
    Reject(RejectTransferRequest),
    /// Asks the operator to decide.
    Dispute(DisputeRequest),
    /// Closes the channel: at once with both signatures, or after a notice period with one.
    Close(CloseRequest),
}

/// An input to the state machine.
#[derive(Clone, Debug)]
pub enum PaymentChannelCommand {
    Party(AgentId, PaymentChannelAction),
    /// The operator resolves a dispute.
    Resolve(DisputeResolution),
    /// One side's agent has replaced its public key with this one.
    ReplaceKey(ChannelSide, PublicKey),
    /// Applies timeouts.
    ApplyTimeouts,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotifiedSides {
    Both,
    Only(ChannelSide),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaymentChannelNotification {
    pub to: NotifiedSides,
    pub event: &'static str,
    pub payload: Json,
}

/// Builds a notification that forwards one agent's request to the other agent. The notification has
/// the same event name as the request.
fn relay_to_other_side(
    by: ChannelSide,
    event: &'static str,
    payload: &Json,
) -> PaymentChannelNotification {
    PaymentChannelNotification {
        to: NotifiedSides::Only(by.other()),
        event,
        payload: payload.clone(),
    }
}

/// A change that is stored atomically and then published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PaymentChannelChange {
    pub after: PaymentChannelRecord,
    /// The ledger entry to store in the same transaction.
    pub entry: Option<LedgerEntry>,
    /// The receipt of the transfer that the change executes, if any.
    pub receipt: Option<TransferReceipt>,
    /// Events to publish, in order.
    pub notifications: Vec<PaymentChannelNotification>,
}

/// A channel's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct PaymentChannelTimeouts {
    /// How long a proposal can be acknowledged.
    pub proposal_ms: i64,
    /// The notice period. After one agent closes the channel alone, the other agent has this long
    /// to dispute the close.
    pub notice_ms: i64,
}

/// The change to store, if any, and the reply to the caller.
type CommandResult = Result<(Option<PaymentChannelChange>, Json), Refusal>;

impl PaymentChannelRecord {
    /// Applies a command. A timeout that is due is applied first, and takes effect even if the
    /// command fails.
    pub fn decide(
        &self,
        command: &PaymentChannelCommand,
        now: Timestamp,
        timeouts: PaymentChannelTimeouts,
    ) -> (Option<PaymentChannelChange>, Result<Json, Refusal>) {
        let timeout_change = self.timeout_change(now);
        let current = timeout_change.as_ref().map_or(self, |change| &change.after);
        match current.apply(command, now, timeouts) {
            Ok((change, reply)) => (merge_changes(timeout_change, change), Ok(reply)),
            Err(refusal) => (timeout_change, Err(refusal)),
        }
    }

    /// Returns the change that an elapsed timeout causes, if any.
    fn timeout_change(&self, now: Timestamp) -> Option<PaymentChannelChange> {
        if self.due_at().is_none_or(|due_at| now < due_at) {
            return None;
        }
        if self.status == ChannelStatus::Pending {
            return Some(self.refund_opener(ChannelStatus::Expired, now));
        }

        if self.pending_close.is_some() {
            return Some(self.pay_out(
                ChannelStatus::Closed,
                (self.balance_a, self.balance_b),
                self.pending_close.clone(),
                now,
            ));
        }

        Some(self.discard_pending_transfer(None, Some("lapsed"), now))
    }

    fn apply(
        &self,
        command: &PaymentChannelCommand,
        now: Timestamp,
        timeouts: PaymentChannelTimeouts,
    ) -> CommandResult {
        match command {
            PaymentChannelCommand::ApplyTimeouts => Ok((None, Json::null())),
            PaymentChannelCommand::Resolve(resolution) => self.resolve(resolution, now),
            PaymentChannelCommand::ReplaceKey(side, key) => {
                Ok((self.replace_key(*side, *key, now), Json::null()))
            }
            PaymentChannelCommand::Party(agent, action) => {
                let side = self.side_of(*agent).ok_or(ErrorCode::Unauthorized)?;
                match action {
                    PaymentChannelAction::Accept(key) => self.accept(side, *key, now),
                    PaymentChannelAction::Cancel => self.cancel(now),
                    PaymentChannelAction::Propose(transfer) => {
                        self.propose(side, transfer, now, timeouts)
                    }
                    PaymentChannelAction::Acknowledge(transfer) => {
                        self.acknowledge(side, transfer, now)
                    }
                    PaymentChannelAction::Reject(rejection) => self.reject(side, rejection, now),
                    PaymentChannelAction::Dispute(dispute) => self.open_dispute(side, dispute, now),
                    PaymentChannelAction::Close(request) => {
                        self.close(side, request, now, timeouts)
                    }
                }
            }
        }
    }

    /// Checks that the channel is open, which is required for transfers, disputes and closing.
    fn check_open(&self) -> Result<(), Refusal> {
        match self.status {
            ChannelStatus::Open => Ok(()),
            ChannelStatus::Disputed => Err(ErrorCode::ChannelDisputed.into()),
            other => Err(Refusal::wrong_status(
                ErrorCode::ChannelNotOpen,
                other.as_str(),
            )),
        }
    }

    fn next_version(&self, now: Timestamp) -> Self {
        Self {
            version: self.version + 1,
            updated_at: now,
            ..self.clone()
        }
    }

    fn accept(&self, side: ChannelSide, key: Option<PublicKey>, now: Timestamp) -> CommandResult {
        if side == ChannelSide::A {
            return Err(ErrorCode::Forbidden.into());
        }

        if self.status != ChannelStatus::Pending {
            return Err(Refusal::wrong_status(
                ErrorCode::ChannelNotOpen,
                self.status.as_str(),
            ));
        }

        let key = key.ok_or(ErrorCode::NoPublicKey)?;
        let after = Self {
            status: ChannelStatus::Open,
            key_b: Some(key),
            balance_b: self.deposit_b,
            ..self.next_version(now)
        };

        let entry = self.accounts().deposit(ChannelSide::B, self.deposit_b, now);
        let payload = channel_payload(&after);
        let notifications = vec![PaymentChannelNotification {
            to: NotifiedSides::Both,
            event: event::CHANNEL_OPENED,
            payload: payload.clone(),
        }];

        Ok((
            Some(PaymentChannelChange {
                after,
                entry,
                receipt: None,
                notifications,
            }),
            payload,
        ))
    }

    /// Switches one side to a new key, and discards a pending transfer that the old key has signed.
    fn replace_key(
        &self,
        side: ChannelSide,
        key: PublicKey,
        now: Timestamp,
    ) -> Option<PaymentChannelChange> {
        if self.status != ChannelStatus::Open || self.key(side) == Some(key) {
            return None;
        }

        let payer = self.pending.as_ref().map(|pending| pending.from);
        let mut change = if payer == Some(self.agent(side)) {
            self.discard_pending_transfer(payer, Some("key_replaced"), now)
        } else {
            PaymentChannelChange {
                after: self.next_version(now),
                entry: None,
                receipt: None,
                notifications: Vec::new(),
            }
        };

        match side {
            ChannelSide::A => change.after.key_a = key,
            ChannelSide::B => change.after.key_b = Some(key),
        }
        Some(change)
    }

    /// Cancels a channel that has not been accepted. Either side may cancel, so that the opener's
    /// deposit is not locked until the offer expires.
    fn cancel(&self, now: Timestamp) -> CommandResult {
        match self.status {
            ChannelStatus::Cancelled => Ok((None, channel_payload(self))),
            ChannelStatus::Pending => {
                let change = self.refund_opener(ChannelStatus::Cancelled, now);
                let reply = channel_payload(&change.after);
                Ok((Some(change), reply))
            }
            other => Err(Refusal::wrong_status(
                ErrorCode::ChannelNotOpen,
                other.as_str(),
            )),
        }
    }

    fn propose(
        &self,
        from: ChannelSide,
        transfer: &SignedTransfer,
        now: Timestamp,
        timeouts: PaymentChannelTimeouts,
    ) -> CommandResult {
        self.check_open()?;
        if let Some(reply) = self.reply_to_repeated_proposal(from, transfer)? {
            return Ok((None, reply));
        }

        if let Some(at) = self.closes_at() {
            return Err(Refusal::wrong_status(ErrorCode::ChannelNotOpen, "closing")
                .with_detail("closes_at", &at));
        }

        let SignedTransfer {
            amount,
            nonce,
            signature,
            ..
        } = transfer;

        if let Some(pending) = &self.pending {
            return Err(
                Refusal::new(ErrorCode::TransferPending).with_detail("nonce", &pending.nonce)
            );
        }

        self.check_nonce(*nonce, self.nonce + 1)?;
        if *amount == Amount::ZERO {
            return Err(Refusal::field(
                ErrorCode::InvalidAmount,
                "amount",
                "must be above zero",
            ));
        }

        let insufficient_balance = || {
            Refusal::new(ErrorCode::InsufficientBalance)
                .with_detail("available", &self.balance(from))
        };

        // Run all checks when the transfer is proposed, so that it does not fail after the payee
        // has signed it.
        let (statement, _) = self
            .transfer_statements(from, *amount, *nonce)
            .ok_or_else(insufficient_balance)?;
        self.verify(from, &statement, signature)?;
        let lapses_at = now.plus_ms(timeouts.proposal_ms);
        let payer = self.agent(from);
        let payee = self.agent(from.other());
        let balances = self
            .balances_after(from, *amount)
            .ok_or_else(insufficient_balance)?;
        let payload = Json::from_value(&json!({
            "channel_id": self.id, "nonce": nonce, "amount": amount, "from": payer, "to": payee,
            "balance_a": balances.0, "balance_b": balances.1, "signature": signature,
            "statement": statement, "lapses_at": lapses_at,
        }));

        let relayed = relay_to_other_side(from, event::PROPOSE_TRANSFER, &payload);
        let proposed = PaymentChannelNotification {
            to: NotifiedSides::Only(from.other()),
            event: event::TRANSFER_PROPOSED,
            payload,
        };

        let reply = json!({ "nonce": nonce, "lapses_at": lapses_at });
        let pending = TransferProposal {
            nonce: *nonce,
            amount: *amount,
            from: payer,
            signature: signature.clone(),
            statement,
            proposed_at: now,
            lapses_at,
            key: transfer.key_hash(payer),
        };

        let after = Self {
            pending: Some(pending),
            ..self.next_version(now)
        };
        Ok((
            Some(PaymentChannelChange {
                after,
                entry: None,
                receipt: None,
                notifications: vec![proposed, relayed],
            }),
            Json::from_value(&reply),
        ))
    }

    /// Returns a success reply if the request repeats the pending transfer or the last executed
    /// transfer. An error would be dangerous here. The payer would assume that the transfer had
    /// failed, send it again with the next sequence number (nonce), and so pay twice.
    ///
    /// A repeat of a rejected or expired proposal gets no special treatment, because that proposal
    /// moved no money.
    fn reply_to_repeated_proposal(
        &self,
        from: ChannelSide,
        transfer: &SignedTransfer,
    ) -> Result<Option<Json>, Refusal> {
        let SignedTransfer {
            amount,
            nonce,
            signature,
            ..
        } = transfer;

        let payer = self.agent(from);
        let key = transfer.key_hash(payer);

        // If the request has no idempotency key, its signature shows whether it is a duplicate. If
        // the request has a key, only the key is used. The key is more reliable, because two
        // separate payments can have the same signature when they have the same amount and start
        // from the same channel state.
        let is_same = |earlier: (u64, Amount, AgentId), statement: &str| {
            key.is_none()
                && earlier == (*nonce, *amount, payer)
                && self.verify(from, statement, signature).is_ok()
        };
        if let Some(pending) = &self.pending
            && (key.is_some() && key == pending.key
                || is_same(
                    (pending.nonce, pending.amount, pending.from),
                    &pending.statement,
                ))
        {
            check_same_amount(pending.amount, transfer)?;
            let reply = json!({ "nonce": pending.nonce, "lapses_at": pending.lapses_at, "duplicate": true });
            return Ok(Some(Json::from_value(&reply)));
        }

        let last = self.last_transfer.as_ref().filter(|last| {
            is_same(
                (last.nonce, last.amount, last.from),
                &last.propose_statement,
            )
        });
        Ok(last.map(|last| TransferReceipt::from_transfer(last, None).reply(self)))
    }

    fn acknowledge(
        &self,
        by: ChannelSide,
        transfer: &SignedTransfer,
        now: Timestamp,
    ) -> CommandResult {
        self.check_open()?;
        let SignedTransfer {
            amount,
            nonce,
            signature,
            ..
        } = transfer;

        if let Some(reply) = self.reply_to_repeated_ack(by, transfer)? {
            return Ok((None, reply));
        }
        if *nonce <= self.nonce {
            // This nonce has already been used. Its transfer was rejected, has expired, or was
            // executed but differs from this request.
            return Err(
                Refusal::new(ErrorCode::InvalidNonce).with_detail("expected", &(self.nonce + 1))
            );
        }
        let Some(pending) = &self.pending else {
            return Err(
                Refusal::new(ErrorCode::NoTransferPending).with_detail("nonce", &self.nonce)
            );
        };
        if pending.from == self.agent(by) {
            return Err(ErrorCode::Unauthorized.into());
        }

        self.check_nonce(*nonce, pending.nonce)?;
        if *amount != pending.amount {
            return Err(
                Refusal::new(ErrorCode::AmountMismatch).with_detail("expected", &pending.amount)
            );
        }

        let from = by.other();
        let insufficient_balance = || {
            Refusal::new(ErrorCode::InsufficientBalance)
                .with_detail("available", &self.balance(from))
        };
        let (_, ack_statement) = self
            .transfer_statements(from, *amount, *nonce)
            .ok_or_else(insufficient_balance)?;
        self.verify(by, &ack_statement, signature)?;
        let (balance_a, balance_b) = self
            .balances_after(from, *amount)
            .ok_or_else(insufficient_balance)?;
        let payer = self.agent(from);
        let payee = self.agent(by);
        let entry = self.accounts().transfer(from, *amount, *nonce, now);
        let last = CoSignedTransfer {
            nonce: *nonce,
            amount: *amount,
            from: payer,
            to: payee,
            propose_statement: pending.statement.clone(),
            propose_signature: pending.signature.clone(),
            ack_statement,
            ack_signature: signature.clone(),
            at: now,
        };

        let payload = Json::from_value(&json!({
            "channel_id": self.id, "nonce": nonce, "amount": amount, "from": payer, "to": payee,
            "balance_a": balance_a, "balance_b": balance_b, "ack_signature": signature,
        }));
        let receipt = Some(TransferReceipt::from_transfer(&last, pending.key));
        let after = Self {
            balance_a,
            balance_b,
            nonce: *nonce,
            pending: None,
            last_transfer: Some(last),
            ..self.next_version(now)
        };

        let notifications = vec![PaymentChannelNotification {
            to: NotifiedSides::Both,
            event: event::TRANSFER_COMPLETE,
            payload,
        }];
        let reply = json!({ "nonce": nonce, "balance_a": balance_a, "balance_b": balance_b });
        Ok((
            Some(PaymentChannelChange {
                after,
                entry: Some(entry),
                receipt,
                notifications,
            }),
            Json::from_value(&reply),
        ))
    }

    /// Returns a success reply if the request repeats an acknowledgement that was already applied.
    fn reply_to_repeated_ack(
        &self,
        by: ChannelSide,
        transfer: &SignedTransfer,
    ) -> Result<Option<Json>, Refusal> {
        let Some(last) = &self.last_transfer else {
            return Ok(None);
        };

        let is_same = last.nonce == transfer.nonce
            && last.amount == transfer.amount
            && last.to == self.agent(by);
        if !is_same {
            return Ok(None);
        }

        self.verify(by, &last.ack_statement, &transfer.signature)?;
        Ok(Some(Json::from_value(&json!({
            "nonce": last.nonce, "balance_a": self.balance_a, "balance_b": self.balance_b, "duplicate": true,
        }))))
    }

    fn reject(
        &self,
        by: ChannelSide,
        rejection: &RejectTransferRequest,
        now: Timestamp,
    ) -> CommandResult {
        self.check_open()?;
        let Some(pending) = &self.pending else {
            return Err(
                Refusal::new(ErrorCode::NoTransferPending).with_detail("nonce", &self.nonce)
            );
        };

        if let Some(nonce) = rejection.nonce {
            self.check_nonce(nonce, pending.nonce)?;
        }

        let reply = Json::from_value(&json!({ "nonce": pending.nonce }));
        let mut change =
            self.discard_pending_transfer(Some(self.agent(by)), rejection.reason.as_deref(), now);
        let relayed = change
            .notifications
            .first()
            .map(|rejected| relay_to_other_side(by, event::REJECT_TRANSFER, &rejected.payload));
        change.notifications.extend(relayed);
        Ok((Some(change), reply))
    }

    /// Discards the pending transfer and consumes its nonce.
    fn discard_pending_transfer(
        &self,
        by: Option<AgentId>,
        reason: Option<&str>,
        now: Timestamp,
    ) -> PaymentChannelChange {
        let nonce = self
            .pending
            .as_ref()
            .map_or(self.nonce, |pending| pending.nonce);
        let after = Self {
            nonce,
            pending: None,
            ..self.next_version(now)
        };

        let payload = Json::from_value(
            &json!({ "channel_id": self.id, "nonce": nonce, "reason": reason, "agent_id": by }),
        );
        let notifications = vec![PaymentChannelNotification {
            to: NotifiedSides::Both,
            event: event::TRANSFER_REJECTED,
            payload,
        }];

        PaymentChannelChange {
            after,
            entry: None,
            receipt: None,
            notifications,
        }
    }

    fn open_dispute(
        &self,
        by: ChannelSide,
        request: &DisputeRequest,
        now: Timestamp,
    ) -> CommandResult {
        let agent_id = self.agent(by);
        // A channel can be disputed only once. A request with the same agent, reason and evidence
        // as the stored dispute must therefore be a repeat. This comparison works without storing
        // the idempotency key.
        let is_same = |first: &Dispute| {
            first.agent_id == agent_id
                && first.reason == request.reason
                && first.evidence == request.evidence
        };
        if request.key.is_some() && self.dispute.as_ref().is_some_and(is_same) {
            return Ok((
                None,
                Json::from_value(&json!({ "status": self.status, "duplicate": true })),
            ));
        }

        self.check_open()?;
        let cancelled = self
            .pending
            .is_some()
            .then(|| self.discard_pending_transfer(Some(agent_id), Some("disputed"), now));
        let current = cancelled.as_ref().map_or(self, |change| &change.after);
        let DisputeRequest {
            reason, evidence, ..
        } = request.clone();
        #[derive(Serialize)]
        struct DisputeOpened<'a> {
            channel_id: crate::base::ids::PaymentChannelId,
            agent_id: AgentId,
            reason: &'a str,
            evidence: &'a Json,
            nonce: u64,
            balance_a: Amount,
            balance_b: Amount,
        }

        // The payload is serialized from a struct, because `json!` would parse and re-encode the
        // evidence.
        let payload = Json::from_value(&DisputeOpened {
            channel_id: self.id,
            agent_id,
            reason: &reason,
            evidence: &evidence,
            nonce: current.nonce,
            balance_a: current.balance_a,
            balance_b: current.balance_b,
        });

        let after = Self {
            status: ChannelStatus::Disputed,
            dispute: Some(Dispute {
                agent_id,
                reason,
                evidence,
                at: now,
            }),
            pending_close: None,
            ..current.next_version(now)
        };

        let relayed = relay_to_other_side(by, event::DISPUTE, &payload);
        let notifications = vec![
            PaymentChannelNotification {
                to: NotifiedSides::Both,
                event: event::DISPUTE_OPENED,
                payload,
            },
            relayed,
        ];

        let change = PaymentChannelChange {
            after,
            entry: None,
            receipt: None,
            notifications,
        };
        let reply = json!({ "status": ChannelStatus::Disputed });
        Ok((
            merge_changes(cancelled, Some(change)),
            Json::from_value(&reply),
        ))
    }

    fn check_nonce(&self, nonce: u64, expected: u64) -> Result<(), Refusal> {
        if nonce == expected {
            return Ok(());
        }
        Err(Refusal::new(ErrorCode::InvalidNonce).with_detail("expected", &expected))
    }

    fn verify(&self, side: ChannelSide, statement: &str, signature: &str) -> Result<(), Refusal> {
        self.key(side)
            .ok_or(ErrorCode::NoPublicKey)?
            .verify(statement, signature)
    }
}

/// A channel as `{"channel": …}`.
#[must_use]
pub fn channel_payload(channel: &PaymentChannelRecord) -> Json {
    #[derive(Serialize)]
    struct Payload<'a> {
        channel: super::ChannelView<'a>,
    }
    Json::from_value(&Payload {
        channel: channel.view(),
    })
}

/// Merges two consecutive changes into one.
fn merge_changes(
    first: Option<PaymentChannelChange>,
    second: Option<PaymentChannelChange>,
) -> Option<PaymentChannelChange> {
    match (first, second) {
        (Some(first), Some(second)) => {
            let notifications = first
                .notifications
                .into_iter()
                .chain(second.notifications)
                .collect();
            // The two changes are stored in one write, so the version increases only once.
            let after = PaymentChannelRecord {
                version: first.after.version,
                ..second.after
            };

            Some(PaymentChannelChange {
                after,
                entry: first.entry.or(second.entry),
                receipt: second.receipt,
                notifications,
            })
        }
        (first, second) => first.or(second),
    }
}
