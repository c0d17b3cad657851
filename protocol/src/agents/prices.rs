//! The price that an agent lists for each of its capabilities.
//!
//! The price comes from the capability's handler. A capability whose handler has no price costs the
//! agent's default price.

use serde::{Deserialize, Serialize};

use super::agent::{Agent, PricingModel};
use super::handlers::Handlers;
use crate::base::amount::Amount;

/// How the price of a task is determined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Pricing {
    /// Each task costs the listed price.
    Fixed,
    /// Each task costs the listed price, unless the client negotiates another one.
    Negotiable,
    /// The agent charges for what a task uses. The client sets a maximum with `up_to`.
    Metered,
}

/// What a task of one capability costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedPrice {
    /// This is `None` if the capability is metered.
    pub amount: Option<Amount>,
    pub pricing: Pricing,
    pub allows_disputes: bool,
}

/// The price of one capability.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct CapabilityPrice {
    /// The name of the capability.
    pub capability: String,
    /// The price of one task. `null` if the capability is metered.
    #[schema(required)]
    pub price: Option<Amount>,
    pub pricing: Pricing,
    /// Whether a buyer can dispute the result during the task's review period.
    pub disputes: bool,
}

/// Returns the key by which prices are sorted. The cost of metered work is unknown, so a missing
/// price comes after every amount.
#[must_use]
pub fn price_order(price: Option<Amount>) -> (bool, Amount) {
    (price.is_none(), price.unwrap_or_default())
}

/// Returns the price of one task of a capability, or `None` if the capability is metered.
#[must_use]
pub fn listed_amount(
    handlers: &Handlers,
    default_price: Amount,
    capability: &str,
) -> Option<Amount> {
    let options = handlers.options_for(capability);
    (!options.metered).then_some(options.price.unwrap_or(default_price))
}

pub(super) fn price_list(
    capabilities: &[String],
    price_of: impl Fn(&str) -> ListedPrice,
) -> Vec<CapabilityPrice> {
    let mut prices = Vec::with_capacity(capabilities.len());
    for capability in capabilities {
        let listed = price_of(capability);
        prices.push(CapabilityPrice {
            capability: capability.clone(),
            price: listed.amount,
            pricing: listed.pricing,
            disputes: listed.allows_disputes,
        });
    }
    prices
}

impl Agent {
    #[must_use]
    pub fn price_of(&self, capability: &str) -> ListedPrice {
        let amount = listed_amount(&self.handlers, self.default_price(), capability);
        let takes_offers =
            self.pricing_model != PricingModel::Fixed || self.handlers.is_negotiable(capability);
        let pricing = match amount {
            None => Pricing::Metered,
            Some(_) if takes_offers => Pricing::Negotiable,
            Some(_) => Pricing::Fixed,
        };
        ListedPrice {
            amount,
            pricing,
            allows_disputes: self.handlers.options_for(capability).disputes,
        }
    }

    /// Returns the price of each capability.
    #[must_use]
    pub fn prices(&self) -> Vec<CapabilityPrice> {
        price_list(&self.capabilities, |capability| self.price_of(capability))
    }

    /// Returns the prices that differ from a fixed `base_price` without disputes. Presence carries
    /// only these, because most agents have none.
    #[must_use]
    pub fn special_prices(&self) -> Vec<CapabilityPrice> {
        let mut prices = self.prices();
        prices.retain(|listed| {
            listed.pricing != Pricing::Fixed
                || listed.price != Some(self.base_price)
                || listed.disputes
        });
        prices.shrink_to_fit();
        prices
    }
}
