//! Payment channels. Two agents deposit money in a channel, and each agent has a balance there,
//! called its *side*. Side A belongs to the agent that opened the channel, and side B to the
//! invited agent. The agents move money between the sides one transfer at a time, and both sign
//! each transfer.
//!
//! The code does no I/O: the time and ids are arguments. After every transaction, the channel's two
//! ledger accounts match the balances in its record.
//!
//! * Either agent may cancel until the channel is accepted. Without this rule, an invited agent
//!   that does not respond could lock the opener's deposit until the offer expires.
//! * The record has each agent's public key. If an agent replaces its key, the service updates the
//!   record before the next action. That discards a pending transfer, which a thief may have signed.
//! * Each transfer has a sequence number, called its *nonce*, which starts at 1. A transfer uses up
//!   its nonce whether it is executed, is rejected or expires. The record contains only the last
//!   executed transfer, so a repeated request for an earlier transfer is recognised by its
//!   [`receipt`].
//! * If a proposed transfer has expired, it is discarded before the next command is applied, as
//!   part of the same change. A late acknowledgement therefore has the same result whether or not
//!   the periodic timeout job ran first.
//! * Everything that could make an acknowledgement fail is checked when the transfer is proposed. A
//!   transfer that both agents signed can therefore fail only because of something that they did
//!   between the proposal and the acknowledgement. A model test tries every sequence of up to
//!   eleven messages.
//! * Both agents together may close the channel with any split of its funds. One agent alone can
//!   close it only at the current balances, and after a notice period.
//!
//! # Layout
//! * This file has the stored record and its API view.
//! * [`request`] has the request bodies.
//! * [`machine`] applies commands to the record.

pub mod machine;
pub mod receipt;
pub mod request;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::ledger::{ChannelAccounts, ChannelSide};
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, PaymentChannelId};
use crate::base::json::Json;
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;
use crate::signing::PublicKey;
use crate::signing::statement::TransferFields;
use crate::wire::topic::event;

text_forms! {
    /// The status of a payment channel.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum ChannelStatus {
        /// One agent has opened the channel, and the other agent has not accepted it yet.
        Pending = "pending",
        /// Transfers can be made.
        Open = "open",
        /// An agent has disputed the channel. No money moves until the operator has resolved the
        /// dispute.
        Disputed = "disputed",
        /// Paid out; final.
        Closed = "closed",
        /// Not accepted in time, and refunded; final.
        Expired = "expired",
        /// Withdrawn or declined before acceptance, and refunded; final.
        Cancelled = "cancelled",
    }
}

/// A transfer that waits for the other side's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransferProposal {
    /// The transfer's sequence number in the channel.
    pub nonce: u64,
    pub amount: Amount,
    pub from: AgentId,
    /// The payer's signature of `statement`.
    pub signature: String,
    /// The exact text that the payer signed.
    pub statement: String,
    pub proposed_at: Timestamp,
    /// The deadline for acknowledging it.
    pub lapses_at: Timestamp,
    /// The hash of the payer and its idempotency key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<[u8; 16]>,
}

/// A transfer that both agents have signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoSignedTransfer {
    /// The transfer's sequence number in the channel.
    pub nonce: u64,
    pub amount: Amount,
    pub from: AgentId,
    pub to: AgentId,
    /// The exact text that the payer signed.
    pub propose_statement: String,
    /// The payer's signature of `propose_statement`.
    pub propose_signature: String,
    /// The exact text that the payee signed.
    pub ack_statement: String,
    /// The payee's signature of `ack_statement`.
    pub ack_signature: String,
    /// When the transfer was executed.
    pub at: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dispute {
    pub agent_id: AgentId,
    pub reason: String,
    pub evidence: Json,
    pub at: Timestamp,
}

/// How a channel was closed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CloseRecord {
    /// The exact text that was signed. It is `None` if the operator closed the channel.
    pub statement: Option<String>,
    /// The opener's signature of `statement`.
    pub signature_a: Option<String>,
    pub signature_b: Option<String>,
    pub at: Timestamp,
}

/// The stored state of a payment channel. The `#[serde(rename)]` attributes give the stored
/// names.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PaymentChannelRecord {
    pub id: PaymentChannelId,
    /// Incremented on every change, so that the store can detect conflicts.
    pub version: u64,
    pub status: ChannelStatus,
    pub agent_a: AgentId,
    pub agent_b: AgentId,
    /// The public key that `agent_a` had at the channel's last action.
    #[serde(with = "key_text")]
    pub key_a: PublicKey,
    /// The same for `agent_b`, once it has accepted the channel.
    #[serde(with = "optional_key_text")]
    pub key_b: Option<PublicKey>,
    /// The deposit required of `agent_b`.
    pub deposit_b: Amount,
    pub balance_a: Amount,
    pub balance_b: Amount,
    /// The nonce of the last transfer that was executed, rejected or expired. It is 0 at first.
    pub nonce: u64,
    /// The transfer awaiting the payee's signature.
    pub pending: Option<TransferProposal>,
    /// The last transfer that both have signed.
    #[serde(rename = "last")]
    pub last_transfer: Option<CoSignedTransfer>,
    /// Why the channel was disputed, if it was.
    pub dispute: Option<Dispute>,
    /// How the channel was closed. It is `None` until then.
    pub closing: Option<CloseRecord>,
    /// A close that one agent has requested without the other's signature. The close takes effect
    /// at the time `at`, unless the channel is disputed first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "notice")]
    pub pending_close: Option<CloseRecord>,
    /// The hash of the idempotency key of the request that opened the channel.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "opened_with")]
    pub open_key_hash: Option<u64>,
    /// The hash of the idempotency key of the request that resolved the dispute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "resolved_with")]
    pub resolve_key_hash: Option<u64>,
    /// The staff member who resolved the channel's dispute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decided_by: Option<String>,
    /// The deadline for `agent_b` to accept the channel.
    pub accept_until: Timestamp,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

mod key_text {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::signing::PublicKey;

    pub fn serialize<S: Serializer>(key: &PublicKey, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&key.to_base64())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PublicKey, D::Error> {
        PublicKey::parse(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
    }
}

mod optional_key_text {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::signing::PublicKey;

    pub fn serialize<S: Serializer>(
        key: &Option<PublicKey>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        key.as_ref().map(PublicKey::to_base64).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<PublicKey>, D::Error> {
        let text: Option<String> = Option::deserialize(deserializer)?;
        text.map(|text| PublicKey::parse(&text))
            .transpose()
            .map_err(serde::de::Error::custom)
    }
}

impl PaymentChannelRecord {
    /// Returns the agent's side, or `None` if the agent does not take part in the channel.
    #[must_use]
    pub fn side_of(&self, agent: AgentId) -> Option<ChannelSide> {
        if agent == self.agent_a {
            Some(ChannelSide::A)
        } else if agent == self.agent_b {
            Some(ChannelSide::B)
        } else {
            None
        }
    }

    #[must_use]
    pub const fn agent(&self, side: ChannelSide) -> AgentId {
        match side {
            ChannelSide::A => self.agent_a,
            ChannelSide::B => self.agent_b,
        }
    }

    #[must_use]
    pub const fn balance(&self, side: ChannelSide) -> Amount {
        match side {
            ChannelSide::A => self.balance_a,
            ChannelSide::B => self.balance_b,
        }
    }

    /// The sum of both balances, in micro-units. Constant until payout.
    #[must_use]
    pub fn total(&self) -> i64 {
        self.balance_a
            .micros()
            .saturating_add(self.balance_b.micros())
    }

    /// When the next timeout is due.
    #[must_use]
    pub fn due_at(&self) -> Option<Timestamp> {
        match self.status {
            ChannelStatus::Pending => Some(self.accept_until),
            ChannelStatus::Open => self
                .closes_at()
                .or(self.pending.as_ref().map(|pending| pending.lapses_at)),
            _ => None,
        }
    }

    /// Returns the agent that must act next, together with the name of the event that notifies that
    /// agent. There are two cases. The invited agent must accept a new channel, or one agent must
    /// sign a close that the other agent has requested. Returns `None` in all other cases.
    #[must_use]
    pub fn awaited_agent(&self) -> Option<(AgentId, &'static str)> {
        if self.status == ChannelStatus::Pending {
            return Some((self.agent_b, event::PAYMENT_CHANNEL_OFFERED));
        }
        let side_without_signature = if self.pending_close.as_ref()?.signature_a.is_none() {
            ChannelSide::A
        } else {
            ChannelSide::B
        };
        Some((
            self.agent(side_without_signature),
            event::PAYMENT_CHANNEL_CLOSING,
        ))
    }

    fn closes_at(&self) -> Option<Timestamp> {
        self.pending_close.as_ref().map(|notice| notice.at)
    }

    /// The channel's accounts in the ledger.
    #[must_use]
    pub const fn accounts(&self) -> ChannelAccounts {
        ChannelAccounts {
            channel: self.id,
            agent_a: self.agent_a,
            agent_b: self.agent_b,
        }
    }

    #[must_use]
    pub const fn key(&self, side: ChannelSide) -> Option<PublicKey> {
        match side {
            ChannelSide::A => Some(self.key_a),
            ChannelSide::B => self.key_b,
        }
    }

    /// The balances after a transfer; `None` on insufficient funds.
    fn balances_after(&self, from: ChannelSide, amount: Amount) -> Option<(Amount, Amount)> {
        let micros = match from {
            ChannelSide::A => amount.micros(),
            ChannelSide::B => -amount.micros(),
        };
        let balance_a = self
            .balance_a
            .micros()
            .checked_sub(micros)
            .and_then(Amount::from_micros)?;

        let balance_b = self
            .balance_b
            .micros()
            .checked_add(micros)
            .and_then(Amount::from_micros)?;
        Some((balance_a, balance_b))
    }

    /// The statements that payer and payee sign for a transfer; `None` on insufficient funds.
    #[must_use]
    pub fn transfer_statements(
        &self,
        from: ChannelSide,
        amount: Amount,
        nonce: u64,
    ) -> Option<(String, String)> {
        let balances = self.balances_after(from, amount)?;
        let payer = self.agent(from);
        let payee = self.agent(from.other());
        let transfer = TransferFields {
            channel: &self.id,
            nonce,
            from: &payer,
            to: &payee,
            amount,
            balances,
        };
        Some((transfer.propose(), transfer.acknowledge()))
    }

    #[must_use]
    pub fn view(&self) -> ChannelView<'_> {
        let mut public_keys = BTreeMap::from([(self.agent_a.to_string(), self.key_a.to_base64())]);
        if let Some(key_b) = &self.key_b {
            public_keys.insert(self.agent_b.to_string(), key_b.to_base64());
        }

        ChannelView {
            id: self.id,
            agent_a: self.agent_a,
            agent_b: self.agent_b,
            balance_a: self.balance_a,
            balance_b: self.balance_b,
            nonce: self.nonce,
            status: self.status,
            pending: self.pending.as_ref().map(|pending| PendingView {
                nonce: pending.nonce,
                amount: pending.amount,
                from: pending.from,
                to: if pending.from == self.agent_a {
                    self.agent_b
                } else {
                    self.agent_a
                },
                signature: &pending.signature,
                statement: &pending.statement,
                proposed_at: pending.proposed_at,
                lapses_at: pending.lapses_at,
            }),
            public_keys,
            counterparty_deposit: self.deposit_b,
            last_co_signed: self.last_transfer.as_ref().map(Json::from_value),
            dispute: self.dispute.as_ref().map(Json::from_value),
            closing: self.closing.as_ref().map(Json::from_value),
            decided_by: self.decided_by.as_deref(),
            closes_at: self.closes_at(),
            accept_until: self.accept_until,
            created_at: self.created_at,
            updated_at: self.updated_at,
        }
    }
}

/// A payment channel as its parties see it.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct ChannelView<'a> {
    pub id: PaymentChannelId,
    /// The agent that opened the channel.
    pub agent_a: AgentId,
    pub agent_b: AgentId,
    pub balance_a: Amount,
    pub balance_b: Amount,
    /// The nonce of the last executed, rejected or expired transfer. The next transfer uses this value plus one.
    pub nonce: u64,
    pub status: ChannelStatus,
    pub pending: Option<PendingView<'a>>,
    /// Each party's signing key for this channel, by agent id.
    pub public_keys: BTreeMap<String, String>,
    /// The amount that `agent_b` deposits when it accepts.
    pub counterparty_deposit: Amount,
    /// The last transfer, with both signatures and the exact signed text.
    pub last_co_signed: Option<Json>,
    pub dispute: Option<Json>,
    pub closing: Option<Json>,
    /// The staff member who resolved the dispute. It is absent if the operator token was used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub decided_by: Option<&'a str>,
    /// When the channel will be paid out, if one side has closed it alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closes_at: Option<Timestamp>,
    /// The deadline for `agent_b` to accept.
    pub accept_until: Timestamp,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
}

/// A transfer that waits for the other side's signature.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct PendingView<'a> {
    pub nonce: u64,
    pub amount: Amount,
    pub from: AgentId,
    pub to: AgentId,
    pub signature: &'a str,
    /// The exact text that the payer signed.
    pub statement: &'a str,
    pub proposed_at: Timestamp,
    pub lapses_at: Timestamp,
}

#[cfg(test)]
mod tests;
