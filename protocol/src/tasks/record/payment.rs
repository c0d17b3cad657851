//! A task's price, and whether that money is held in escrow.

use serde::{Deserialize, Serialize};

use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::text_forms::text_forms;

text_forms! {
    /// The escrow status of a task's price.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Default, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum Escrow {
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

/// Basis points in 100 %.
const BPS: i128 = 10_000;

/// What a task costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Payment {
    /// The agreed price, if any.
    pub price: Option<Amount>,
    /// The platform's share on release, fixed when the task is created.
    pub fee: Amount,
    pub escrow: Escrow,
    /// Hash of the creating request, if it had an idempotency key. The store rejects a second task with the same hash,
    /// so money is never held twice even if the first response was lost. Write-only.
    pub request: Option<RequestHash>,
    /// Whether the price is left out of the client's usage, because an older node would not take it back at a refund. Write-only.
    pub is_unmetered: bool,
}

impl Payment {
    /// `is_held` puts the price in escrow. `fee_bps` is the platform's share in basis points; the fee is rounded down.
    ///
    /// # Errors
    /// [`ErrorCode::InvalidAmount`] if the price exceeds `price_max`.
    pub fn new(
        price: Option<Amount>,
        price_max: Option<Amount>,
        fee_bps: u16,
        is_held: bool,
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
            return Err(refusal.with("max", &max).with("price", &price));
        }

        // A zero price needs no hold.
        let is_held = is_held && price > Amount::ZERO;
        let fee = i128::from(price.micros()) * i128::from(fee_bps) / BPS;
        let fee = i64::try_from(fee)
            .ok()
            .and_then(Amount::from_micros)
            .unwrap_or(price)
            .min(price);

        let escrow = if is_held { Escrow::Held } else { Escrow::None };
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

    /// The platform's share of a part of the price, rounded down.
    #[must_use]
    pub fn fee_of(&self, part: Amount) -> Amount {
        let price = self.price.unwrap_or_default().micros().max(1);
        let fee = i128::from(self.fee.micros()) * i128::from(part.micros()) / i128::from(price);
        i64::try_from(fee)
            .ok()
            .and_then(Amount::from_micros)
            .unwrap_or(self.fee)
    }

    /// The provider's payout; `None` unless the escrow was released.
    #[must_use]
    pub fn earned(&self) -> Option<Amount> {
        let price = self.price.filter(|_| self.escrow == Escrow::Released)?;
        Amount::from_micros(price.micros().saturating_sub(self.fee.micros()))
    }

    /// The payment of a task that failed at creation: anything held is refunded.
    #[must_use]
    pub fn given_back(self) -> Self {
        let escrow = if self.escrow == Escrow::Held {
            Escrow::Refunded
        } else {
            self.escrow
        };
        Self { escrow, ..self }
    }
}

/// Identifies a request together with its owner and idempotency key.
pub type RequestHash = crate::base::idempotency::Hash;
