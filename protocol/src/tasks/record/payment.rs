//! A task's price, and whether that money is held in escrow.

use serde::{Deserialize, Serialize};

use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::text_forms::text_forms;

text_forms! {
    /// The escrow status of a task's price.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    #[schema(as = Escrow)]
    pub enum EscrowState {
        /// Nothing is held: there is no price, or it is settled elsewhere.
        #[default]
        None = "none",
        /// Held until the task ends.
        Held = "held",
        /// Paid to the provider.
        Released = "released",
        /// Refunded to the client.
        Refunded = "refunded",
    }
}

/// The number of basis points in 100%.
const BASIS_POINTS_PER_UNIT: i128 = 10_000;

/// A task's price and the state of its payment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Payment {
    /// The agreed price, if any.
    pub price: Option<Amount>,
    /// The platform's fee, which is deducted when the provider is paid. It is fixed when the task
    /// is created.
    pub fee: Amount,
    pub escrow: EscrowState,
    /// The hash of the request that created the task, if it had an idempotency key. The store
    /// rejects a second task with the same hash, so a repeated request never puts money in escrow
    /// twice. This field is written to the store, but is not loaded from it.
    pub request_hash: Option<RequestHash>,
    /// Whether the task may also run without escrow. If `ledger.required` is off, this is set for a new
    /// task that a never-funded client pays from its earnings, because another task may spend them
    /// first. This field is not stored.
    pub is_escrow_optional: bool,
}

impl Payment {
    /// Creates the payment of a new task. `fee_bps` is the platform's fee in basis points, and the
    /// resulting fee is rounded down.
    ///
    /// # Errors
    /// Fails with [`ErrorCode::InvalidAmount`] if the price exceeds `price_max`.
    pub fn new(
        price: Option<Amount>,
        price_max: Option<Amount>,
        fee_bps: u16,
        uses_escrow: bool,
    ) -> Result<Self, Refusal> {
        let Some(price) = price else {
            return Ok(Self::default());
        };

        if let Some(max) = price_max.filter(|max| price > *max) {
            let refusal = Refusal::field(
                ErrorCode::InvalidAmount,
                "price",
                "is above the limit that you set in `max_price`",
            );
            return Err(refusal
                .with_detail("max", &max)
                .with_detail("price", &price));
        }

        // A price of zero needs no escrow.
        let uses_escrow = uses_escrow && price > Amount::ZERO;
        let fee = i128::from(price.micros()) * i128::from(fee_bps) / BASIS_POINTS_PER_UNIT;
        let fee = i64::try_from(fee)
            .ok()
            .and_then(Amount::from_micros)
            .unwrap_or(price)
            .min(price);

        let escrow = if uses_escrow {
            EscrowState::Held
        } else {
            EscrowState::None
        };
        Ok(Self {
            price: Some(price),
            fee,
            escrow,
            ..Self::default()
        })
    }

    #[must_use]
    pub fn is_priced(&self) -> bool {
        self.price > Some(Amount::ZERO)
    }

    /// Returns the platform's fee on `part`, which is a portion of the task's price. The fee is
    /// rounded down.
    #[must_use]
    pub fn fee_for(&self, part: Amount) -> Amount {
        let price = self.price.unwrap_or_default().micros().max(1);
        let fee = i128::from(self.fee.micros()) * i128::from(part.micros()) / i128::from(price);
        i64::try_from(fee)
            .ok()
            .and_then(Amount::from_micros)
            .unwrap_or(self.fee)
    }

    /// Returns the amount paid to the provider, or `None` if the provider has not been paid.
    #[must_use]
    pub fn earned(&self) -> Option<Amount> {
        if self.escrow != EscrowState::Released {
            return None;
        }
        let price = self.price?;
        Amount::from_micros(price.micros().saturating_sub(self.fee.micros()))
    }

    /// Marks any money in escrow as refunded. This is used for a new task that fails immediately.
    #[must_use]
    pub fn refunded(self) -> Self {
        let escrow = if self.escrow == EscrowState::Held {
            EscrowState::Refunded
        } else {
            self.escrow
        };
        Self { escrow, ..self }
    }
}

/// Identifies a request together with its owner and idempotency key.
pub type RequestHash = crate::base::idempotency::Hash;
