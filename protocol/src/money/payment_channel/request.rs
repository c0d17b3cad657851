//! Payment channel requests from agents and the operator.

use serde::Deserialize;

use super::{ChannelStatus, PaymentChannelRecord};
use crate::agents::agent::check_not_self;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::{AgentId, PaymentChannelId};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::money::ledger::{ChannelSide, LedgerEntry};
use crate::signing::PublicKey;

/// Opens a payment channel.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
#[schema(as = PaymentChannelRequest)]
pub struct OpenPaymentChannelRequest {
    /// The other side.
    pub counterparty_agent_id: AgentId,
    /// The amount that the caller deposits.
    pub deposit: Amount,
    /// The deposit expected from the other side; defaults to 0.
    pub counterparty_deposit: Option<Amount>,
    /// The channel's id, if the opener chooses it.
    pub channel_id: Option<PaymentChannelId>,
}

impl OpenPaymentChannelRequest {
    /// Builds the channel. If the opener makes a deposit, this also builds the ledger entry that
    /// moves the deposit into the channel.
    ///
    /// # Errors
    /// Fails if the opener has no public key or is its own counterparty, or if the total deposit is
    /// zero or overflows.
    pub fn open(
        &self,
        id: PaymentChannelId,
        opener: AgentId,
        key: Option<PublicKey>,
        now: Timestamp,
        accept_until: Timestamp,
    ) -> Result<(PaymentChannelRecord, Option<LedgerEntry>), Refusal> {
        let key_a = key.ok_or(ErrorCode::NoPublicKey)?;
        check_not_self(opener, self.counterparty_agent_id, "counterparty_agent_id")?;
        let deposit_b = self.counterparty_deposit.unwrap_or_default();
        let total = self.deposit.micros().checked_add(deposit_b.micros());
        if total.is_none_or(|total| total == 0) {
            let message = match total {
                Some(_) => {
                    "the sum of `deposit` and `counterparty_deposit` must be greater than zero"
                }
                None => "the sum of `deposit` and `counterparty_deposit` is too large",
            };
            return Err(Refusal::field(ErrorCode::InvalidAmount, "deposit", message));
        }

        let channel = PaymentChannelRecord {
            id: self.channel_id.unwrap_or(id),
            version: 1,
            status: ChannelStatus::Pending,
            agent_a: opener,
            agent_b: self.counterparty_agent_id,
            key_a,
            key_b: None,
            deposit_b,
            balance_a: self.deposit,
            balance_b: Amount::ZERO,
            nonce: 0,
            pending: None,
            last_transfer: None,
            dispute: None,
            closing: None,
            pending_close: None,
            open_key_hash: None,
            resolve_key_hash: None,
            decided_by: None,
            accept_until,
            created_at: now,
            updated_at: now,
        };
        let entry = channel
            .accounts()
            .deposit(ChannelSide::A, self.deposit, now);
        Ok((channel, entry))
    }
}

/// The payload of `propose_transfer` and `acknowledge_transfer`.
#[derive(Clone, Debug, Deserialize)]
pub struct SignedTransfer {
    pub amount: Amount,
    /// The transfer's sequence number, which is the channel's last nonce plus one.
    pub nonce: u64,
    /// The signature of the agent that sends this request.
    /// `PaymentChannelRecord::transfer_statements` builds the text to sign.
    pub signature: String,
    /// The idempotency key of a proposed transfer. If the payer sends the same key again, no second
    /// payment is made, even if the `nonce` is different.
    pub key: Option<String>,
}

impl SignedTransfer {
    /// Hashes the payer and the idempotency key. Only this hash is stored.
    #[must_use]
    pub fn key_hash(&self, payer: AgentId) -> Option<[u8; 16]> {
        self.key
            .as_ref()
            .map(|key| derive_id(&[payer.as_bytes(), key.as_bytes()]))
    }
}

/// The payload of `reject_transfer`.
#[derive(Clone, Debug, Deserialize)]
pub struct RejectTransferRequest {
    pub reason: Option<String>,
    /// If set, only the transfer with this nonce is rejected.
    pub nonce: Option<u64>,
}

/// The payload of `dispute`.
#[derive(Clone, Debug, Deserialize)]
pub struct DisputeRequest {
    pub reason: String,
    #[serde(default = "Json::null")]
    pub evidence: Json,
    /// An idempotency key. With one, a repeat of the dispute is not an error.
    pub key: Option<String>,
}

/// The payload of `close`.
#[derive(Clone, Debug, Deserialize)]
pub struct CloseRequest {
    /// The payout to the agent that opened the channel.
    pub final_balance_a: Amount,
    /// The payout to the other agent.
    pub final_balance_b: Amount,
    /// The opener's signature over the closing statement.
    pub signature_a: Option<String>,
    /// The other agent's signature over the same statement.
    pub signature_b: Option<String>,
}

impl CloseRequest {
    #[must_use]
    pub const fn has_both_signatures(&self) -> bool {
        self.signature_a.is_some() && self.signature_b.is_some()
    }
}

/// The operator's resolution of a dispute. If one balance is omitted, that agent receives the remainder. If both are
/// omitted, the last co-signed balances apply.
#[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
#[schema(as = Resolution)]
pub struct DisputeResolution {
    /// The payout to the agent that opened the channel.
    pub balance_a: Option<Amount>,
    /// The payout to the other agent.
    pub balance_b: Option<Amount>,
    /// The hash of the request's idempotency key, which the service sets.
    #[serde(skip)]
    pub key: Option<u64>,
    /// The staff member who decides, which the endpoint sets.
    #[serde(skip)]
    pub staff_name: Option<String>,
}
