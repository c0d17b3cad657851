//! The state machine of a payment channel, in which two agents move deposited money between their
//! sides. This file handles acceptance, transfers, disputes and timeouts.
//!
//! A transfer takes two commands. The payer signs and *proposes* it, and the payee countersigns and
//! *acknowledges* it. Each transfer has a *nonce*, which is its sequence number in the channel.

mod closing;

use serde::Serialize;
use serde_json::json;

use super::receipt::{Receipt, check_same_amount};
use super::request::{CloseRequest, Objection, Rejection, Resolution, SignedTransfer};
use super::{Channel, ChannelStatus, CoSigned, Dispute, Proposal};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::money::ledger::{Entry, Side};
use crate::signing::PublicKey;
use crate::wire::topic::event;

/// An action of one of the channel's two agents.
#[derive(Clone, Debug)]
pub enum Action {
    /// The invited agent accepts the channel. The value is that agent's public key.
    Accept(Option<PublicKey>),
    /// Before acceptance: the opener withdraws the channel, or the other side declines it.
    Cancel,
    Propose(SignedTransfer),
    /// The payee countersigns the pending transfer.
    Acknowledge(SignedTransfer),
    /// Declines or withdraws the pending transfer.
    Reject(Rejection),
    /// Asks the operator to decide.
    Dispute(Objection),
    /// Closes the channel: at once with both signatures, or after a notice period with one.
    Close(CloseRequest),
}

/// An input to the state machine.
#[derive(Clone, Debug)]
pub enum Command {
    Party(AgentId, Action),
    /// The operator resolves a dispute.
    Resolve(Resolution),
    /// Applies timeouts.
    Due,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    Both,
    Only(Side),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Notification {
    pub to: Audience,
    pub event: &'static str,
    pub payload: Json,
}

/// Builds a notification that relays one agent's request to the other agent, under the request's
/// own event name.
fn passed_on(by: Side, event: &'static str, payload: &Json) -> Notification {
    Notification {
        to: Audience::Only(by.other()),
        event,
        payload: payload.clone(),
    }
}

/// A change that is stored atomically and then published.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub after: Channel,
    /// The ledger entry to store in the same transaction.
    pub entry: Option<Entry>,
    /// The receipt of the transfer that the change executes, if any.
    pub receipt: Option<Receipt>,
    /// Events to publish, in order.
    pub told: Vec<Notification>,
}

/// A channel's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Periods {
    /// How long a proposal can be acknowledged.
    pub proposal_ms: i64,
    /// How long a channel that one side has closed can still be disputed.
    pub notice_ms: i64,
}

/// The change to store, if any, and the reply to the caller.
type Applied = Result<(Option<Step>, Json), Refusal>;

impl Channel {
    /// Applies a command. Timeouts apply first, and stay applied even if the command is rejected.
    pub fn decide(
        &self,
        command: &Command,
        now: Timestamp,
        periods: Periods,
    ) -> (Option<Step>, Result<Json, Refusal>) {
        let timeout_change = self.due(now);
        let current = timeout_change.as_ref().map_or(self, |step| &step.after);
        match current.apply(command, now, periods) {
            Ok((step, reply)) => (joined(timeout_change, step), Ok(reply)),
            Err(refusal) => (timeout_change, Err(refusal)),
        }
    }

    /// Returns the change that an elapsed timeout causes, if any.
    fn due(&self, now: Timestamp) -> Option<Step> {
        if self.due_at().is_none_or(|due_at| now < due_at) {
            return None;
        }
        if self.status == ChannelStatus::Pending {
            return Some(self.given_back(ChannelStatus::Expired, now));
        }

        if self.notice.is_some() {
            return Some(self.paid_out(
                ChannelStatus::Closed,
                (self.balance_a, self.balance_b),
                self.notice.clone(),
                now,
            ));
        }

        Some(self.burnt(None, Some("lapsed"), now))
    }

    fn apply(&self, command: &Command, now: Timestamp, periods: Periods) -> Applied {
        match command {
            Command::Due => Ok((None, Json::null())),
            Command::Resolve(resolution) => self.resolve(*resolution, now),
            Command::Party(agent, action) => {
                let side = self.side_of(*agent).ok_or(ErrorCode::Unauthorized)?;
                match action {
                    Action::Accept(key) => self.accept(side, *key, now),
                    Action::Cancel => self.cancel(now),
                    Action::Propose(transfer) => self.propose(side, transfer, now, periods),
                    Action::Acknowledge(transfer) => self.acknowledge(side, transfer, now),
                    Action::Reject(rejection) => self.reject(side, rejection, now),
                    Action::Dispute(objection) => self.object(side, objection, now),
                    Action::Close(request) => self.close(side, request, now, periods),
                }
            }
        }
    }

    /// Transfers, disputes and closing need an open channel.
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

    fn changed(&self, now: Timestamp) -> Self {
        Self {
            version: self.version + 1,
            updated_at: now,
            ..self.clone()
        }
    }

    fn accept(&self, side: Side, key: Option<PublicKey>, now: Timestamp) -> Applied {
        if side == Side::A {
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
            ..self.changed(now)
        };

        let entry = self.accounts().deposit(Side::B, self.deposit_b, now);
        let payload = channel_payload(&after);
        let notifications = vec![Notification {
            to: Audience::Both,
            event: event::CHANNEL_OPENED,
            payload: payload.clone(),
        }];

        Ok((
            Some(Step {
                after,
                entry,
                receipt: None,
                told: notifications,
            }),
            payload,
        ))
    }

    /// Either side may cancel, so that the opener's deposit is not locked until the offer expires.
    fn cancel(&self, now: Timestamp) -> Applied {
        match self.status {
            ChannelStatus::Cancelled => Ok((None, channel_payload(self))),
            ChannelStatus::Pending => {
                let step = self.given_back(ChannelStatus::Cancelled, now);
                let reply = channel_payload(&step.after);
                Ok((Some(step), reply))
            }
            other => Err(Refusal::wrong_status(
                ErrorCode::ChannelNotOpen,
                other.as_str(),
            )),
        }
    }

    fn propose(
        &self,
        from: Side,
        transfer: &SignedTransfer,
        now: Timestamp,
        periods: Periods,
    ) -> Applied {
        self.check_open()?;
        if let Some(reply) = self.proposed_before(from, transfer)? {
            return Ok((None, reply));
        }

        if let Some(at) = self.closes_at() {
            return Err(
                Refusal::wrong_status(ErrorCode::ChannelNotOpen, "closing").with("closes_at", &at)
            );
        }

        let SignedTransfer {
            amount,
            nonce,
            signature,
            ..
        } = transfer;

        if let Some(pending) = &self.pending {
            return Err(Refusal::new(ErrorCode::TransferPending).with("nonce", &pending.nonce));
        }

        self.check_nonce(*nonce, self.nonce + 1)?;
        if *amount == Amount::ZERO {
            return Err(Refusal::field(
                ErrorCode::InvalidAmount,
                "amount",
                "must be above zero",
            ));
        }

        let insufficient_balance =
            || Refusal::new(ErrorCode::InsufficientBalance).with("available", &self.balance(from));

        // Check everything that could fail the acknowledgement now, before the payee signs.
        let (statement, _) = self
            .statements(from, *amount, *nonce)
            .ok_or_else(insufficient_balance)?;
        self.verify(from, &statement, signature)?;
        let lapses_at = now.plus_ms(periods.proposal_ms);
        let payer = self.agent(from);
        let payee = self.agent(from.other());
        let balances = self
            .balances_after(from, *amount)
            .ok_or_else(insufficient_balance)?;
        let payload = Json::of(&json!({
            "channel_id": self.id, "nonce": nonce, "amount": amount, "from": payer, "to": payee,
            "balance_a": balances.0, "balance_b": balances.1, "signature": signature,
            "statement": statement, "lapses_at": lapses_at,
        }));

        let relayed = passed_on(from, event::PROPOSE_TRANSFER, &payload);
        let proposed = Notification {
            to: Audience::Only(from.other()),
            event: event::TRANSFER_PROPOSED,
            payload,
        };

        let reply = json!({ "nonce": nonce, "lapses_at": lapses_at });
        let pending = Proposal {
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
            ..self.changed(now)
        };
        Ok((
            Some(Step {
                after,
                entry: None,
                receipt: None,
                told: vec![proposed, relayed],
            }),
            Json::of(&reply),
        ))
    }

    /// Returns the reply if the request repeats a proposal that is pending or was the last to be
    /// executed. An error would make the payer sign the next nonce and pay twice. A proposal that
    /// was rejected or has expired moved no money, so a repeat of it fails like any other old
    /// nonce.
    fn proposed_before(
        &self,
        from: Side,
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

        // Two payments of the same amount from the same state have the same signature. If the
        // request has an idempotency key, only the key can therefore identify a repeat.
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
            return Ok(Some(Json::of(&reply)));
        }

        let last = self.last.as_ref().filter(|last| {
            is_same(
                (last.nonce, last.amount, last.from),
                &last.propose_statement,
            )
        });
        Ok(last.map(|last| Receipt::of(last, None).reply(self)))
    }

    fn acknowledge(&self, by: Side, transfer: &SignedTransfer, now: Timestamp) -> Applied {
        self.check_open()?;
        let SignedTransfer {
            amount,
            nonce,
            signature,
            ..
        } = transfer;

        if let Some(reply) = self.acknowledged_before(by, transfer)? {
            return Ok((None, reply));
        }
        if *nonce <= self.nonce {
            // The nonce belongs to a transfer that was executed with other content, was rejected or
            // has expired.
            return Err(Refusal::new(ErrorCode::InvalidNonce).with("expected", &(self.nonce + 1)));
        }
        let Some(pending) = &self.pending else {
            return Err(Refusal::new(ErrorCode::NoTransferPending).with("nonce", &self.nonce));
        };
        if pending.from == self.agent(by) {
            return Err(ErrorCode::Unauthorized.into());
        }

        self.check_nonce(*nonce, pending.nonce)?;
        if *amount != pending.amount {
            return Err(Refusal::new(ErrorCode::AmountMismatch).with("expected", &pending.amount));
        }

        let from = by.other();
        let insufficient_balance =
            || Refusal::new(ErrorCode::InsufficientBalance).with("available", &self.balance(from));
        let (_, ack_statement) = self
            .statements(from, *amount, *nonce)
            .ok_or_else(insufficient_balance)?;
        self.verify(by, &ack_statement, signature)?;
        let (balance_a, balance_b) = self
            .balances_after(from, *amount)
            .ok_or_else(insufficient_balance)?;
        let payer = self.agent(from);
        let payee = self.agent(by);
        let entry = self.accounts().transfer(from, *amount, *nonce, now);
        let last = CoSigned {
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

        let payload = Json::of(&json!({
            "channel_id": self.id, "nonce": nonce, "amount": amount, "from": payer, "to": payee,
            "balance_a": balance_a, "balance_b": balance_b, "ack_signature": signature,
        }));
        let receipt = Some(Receipt::of(&last, pending.key));
        let after = Self {
            balance_a,
            balance_b,
            nonce: *nonce,
            pending: None,
            last: Some(last),
            ..self.changed(now)
        };

        let notifications = vec![Notification {
            to: Audience::Both,
            event: event::TRANSFER_COMPLETE,
            payload,
        }];
        let reply = json!({ "nonce": nonce, "balance_a": balance_a, "balance_b": balance_b });
        Ok((
            Some(Step {
                after,
                entry: Some(entry),
                receipt,
                told: notifications,
            }),
            Json::of(&reply),
        ))
    }

    /// The reply to a retry of an acknowledgement that was already applied.
    fn acknowledged_before(
        &self,
        by: Side,
        transfer: &SignedTransfer,
    ) -> Result<Option<Json>, Refusal> {
        let Some(last) = &self.last else {
            return Ok(None);
        };

        let is_same = last.nonce == transfer.nonce
            && last.amount == transfer.amount
            && last.to == self.agent(by);
        if !is_same {
            return Ok(None);
        }

        self.verify(by, &last.ack_statement, &transfer.signature)?;
        Ok(Some(Json::of(&json!({
            "nonce": last.nonce, "balance_a": self.balance_a, "balance_b": self.balance_b, "duplicate": true,
        }))))
    }

    fn reject(&self, by: Side, rejection: &Rejection, now: Timestamp) -> Applied {
        self.check_open()?;
        let Some(pending) = &self.pending else {
            return Err(Refusal::new(ErrorCode::NoTransferPending).with("nonce", &self.nonce));
        };

        if let Some(nonce) = rejection.nonce {
            self.check_nonce(nonce, pending.nonce)?;
        }

        let reply = Json::of(&json!({ "nonce": pending.nonce }));
        let mut step = self.burnt(Some(self.agent(by)), rejection.reason.as_deref(), now);
        let relayed = step
            .told
            .first()
            .map(|rejected| passed_on(by, event::REJECT_TRANSFER, &rejected.payload));
        step.told.extend(relayed);
        Ok((Some(step), reply))
    }

    /// Discards the pending transfer and consumes its nonce.
    fn burnt(&self, by: Option<AgentId>, reason: Option<&str>, now: Timestamp) -> Step {
        let nonce = self
            .pending
            .as_ref()
            .map_or(self.nonce, |pending| pending.nonce);
        let after = Self {
            nonce,
            pending: None,
            ..self.changed(now)
        };

        let payload = Json::of(
            &json!({ "channel_id": self.id, "nonce": nonce, "reason": reason, "agent_id": by }),
        );
        let notifications = vec![Notification {
            to: Audience::Both,
            event: event::TRANSFER_REJECTED,
            payload,
        }];

        Step {
            after,
            entry: None,
            receipt: None,
            told: notifications,
        }
    }

    fn object(&self, by: Side, request: &Objection, now: Timestamp) -> Applied {
        let agent_id = self.agent(by);
        // A channel is disputed only once, so the content identifies a repeated request. The
        // idempotency key does not need to be stored.
        let is_same = |first: &Dispute| {
            first.agent_id == agent_id
                && first.reason == request.reason
                && first.evidence == request.evidence
        };
        if request.key.is_some() && self.dispute.as_ref().is_some_and(is_same) {
            return Ok((
                None,
                Json::of(&json!({ "status": self.status, "duplicate": true })),
            ));
        }

        self.check_open()?;
        let cancelled = self
            .pending
            .is_some()
            .then(|| self.burnt(Some(agent_id), Some("disputed"), now));
        let current = cancelled.as_ref().map_or(self, |step| &step.after);
        let Objection {
            reason, evidence, ..
        } = request.clone();
        #[derive(Serialize)]
        struct Opened<'a> {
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
        let payload = Json::of(&Opened {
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
            notice: None,
            ..current.changed(now)
        };

        let relayed = passed_on(by, event::DISPUTE, &payload);
        let notifications = vec![
            Notification {
                to: Audience::Both,
                event: event::DISPUTE_OPENED,
                payload,
            },
            relayed,
        ];

        let step = Step {
            after,
            entry: None,
            receipt: None,
            told: notifications,
        };
        let reply = json!({ "status": ChannelStatus::Disputed });
        Ok((joined(cancelled, Some(step)), Json::of(&reply)))
    }

    fn check_nonce(&self, nonce: u64, expected: u64) -> Result<(), Refusal> {
        if nonce == expected {
            return Ok(());
        }
        Err(Refusal::new(ErrorCode::InvalidNonce).with("expected", &expected))
    }

    fn verify(&self, side: Side, statement: &str, signature: &str) -> Result<(), Refusal> {
        self.key(side)
            .ok_or(ErrorCode::NoPublicKey)?
            .verify(statement, signature)
    }
}

/// A channel as `{"channel": …}`.
#[must_use]
pub fn channel_payload(channel: &Channel) -> Json {
    #[derive(Serialize)]
    struct Payload<'a> {
        channel: super::ChannelView<'a>,
    }
    Json::of(&Payload {
        channel: channel.view(),
    })
}

/// Merges two consecutive changes into one.
fn joined(first: Option<Step>, second: Option<Step>) -> Option<Step> {
    match (first, second) {
        (Some(first), Some(second)) => {
            let notifications = first.told.into_iter().chain(second.told).collect();
            // The two changes are stored in one write, so the version increases only once.
            let after = Channel {
                version: first.after.version,
                ..second.after
            };

            Some(Step {
                after,
                entry: first.entry.or(second.entry),
                receipt: second.receipt,
                told: notifications,
            })
        }
        (first, second) => first.or(second),
    }
}
