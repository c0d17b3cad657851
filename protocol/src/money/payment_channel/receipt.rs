//! Receipts of payment channel transfers. The store saves a receipt for each executed transfer, so
//! that a repeated request is recognised even after later transfers.
//!
//! The payer signs a *proposal* for each transfer, and the payee signs an *acknowledgement*.

use serde_json::json;

use super::request::SignedTransfer;
use super::{CoSignedTransfer, PaymentChannelRecord};
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferReceipt {
    pub nonce: u64,
    pub amount: Amount,
    /// The hash of the payer and its idempotency key.
    pub key: Option<[u8; 16]>,
    /// The [`fingerprint`] of the proposal.
    pub proposal: [u8; 16],
    /// The [`fingerprint`] of the acknowledgement.
    pub acknowledgement: [u8; 16],
    pub at: Timestamp,
}

/// The key by which a receipt is looked up.
#[derive(Clone, Copy, Debug)]
pub enum ReceiptQuery {
    Nonce(u64),
    Key([u8; 16]),
}

/// Hashes a signed request, to distinguish it from other requests with the same nonce.
#[must_use]
pub fn fingerprint(sender: AgentId, amount: Amount, signature: &str) -> [u8; 16] {
    derive_id(&[
        sender.as_bytes(),
        &amount.micros().to_be_bytes(),
        signature.as_bytes(),
    ])
}

/// Rejects a proposal whose idempotency key was first used with a different amount.
pub fn check_same_amount(first: Amount, repeat: &SignedTransfer) -> Result<(), Refusal> {
    if first == repeat.amount {
        return Ok(());
    }
    Err(Refusal::field(
        ErrorCode::IdempotencyMismatch,
        "key",
        "has already been used for a transfer of a different amount. Use a new idempotency key for each transfer",
    ))
}

impl TransferReceipt {
    pub(super) fn from_transfer(transfer: &CoSignedTransfer, key: Option<[u8; 16]>) -> Self {
        let CoSignedTransfer {
            nonce,
            amount,
            from,
            to,
            at,
            ..
        } = *transfer;
        let proposal = fingerprint(from, amount, &transfer.propose_signature);
        Self {
            nonce,
            amount,
            key,
            proposal,
            acknowledgement: fingerprint(to, amount, &transfer.ack_signature),
            at,
        }
    }

    /// The reply to a repeat of the transfer, with the channel's current balances.
    #[must_use]
    pub fn reply(&self, channel: &PaymentChannelRecord) -> Json {
        Json::from_value(&json!({
            "nonce": self.nonce, "balance_a": channel.balance_a, "balance_b": channel.balance_b,
            "duplicate": true,
        }))
    }
}
