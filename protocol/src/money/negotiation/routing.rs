//! Chooses which of a seller's handlers answers a price offer.
//!
//! The seller's own offer handlers come first. A library worker also declares [`ON_OFFER_FIXED`]
//! if it sells something that is not negotiable. That handler agrees to the listed price, and
//! rejects all other offers with a reason, so that the buyer does not wait in vain. A worker
//! without any price declares no such handler, and the server rejects the offer on its behalf.

use crate::agents::agent::{Agent, PricingModel};
use crate::agents::capability;
use crate::agents::handlers::{Handlers, ON_OFFER, ON_OFFER_FIXED};
use crate::base::amount::Amount;
use crate::base::time::DAY_MS;

/// The default lifetime of an agreement that [`ON_OFFER_FIXED`] has made. Its seller never chose to
/// negotiate, so nobody may keep the agreement until the price has risen.
const FIXED_AGREEMENT_MS: i64 = 3_600_000;

/// The handler for an offer, and what that handler needs to know about the offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OfferRoute<'a> {
    pub handler: &'a str,
    /// Whether the handler is responsible for the offer's capability in particular.
    pub is_for_capability: bool,
    /// The listed price of the offer's capability, if the handler is [`ON_OFFER_FIXED`].
    pub fixed_price: Option<Amount>,
}

/// Returns the route of an offer for `capability`, or `None` if no handler answers the offer.
#[must_use]
pub fn route_offer<'a>(seller: &'a Agent, capability: Option<&str>) -> Option<OfferRoute<'a>> {
    // An agreement that names no capability could pay for any of them, so it has no listed price.
    let listed_price = capability
        .filter(|name| capability::has(&seller.capabilities, name))
        .and_then(|name| seller.price_of(name).amount);
    choose_route(
        &seller.handlers,
        seller.pricing_model,
        capability,
        listed_price,
    )
}

/// Returns the lifetime of a new agreement about `capability` whose handler sets no lifetime.
#[must_use]
pub fn default_agreement_ms(seller: &Agent, capability: Option<&str>) -> i64 {
    match route_offer(seller, capability) {
        Some(route) if route.handler == ON_OFFER_FIXED => FIXED_AGREEMENT_MS,
        _ => DAY_MS,
    }
}

/// Returns why a seller whose connections all ignore offers will not deal. Returns `None` if the
/// seller may still answer, either in a handler or because its pricing model invites bids.
#[must_use]
pub fn reason_for_no_answer(seller: &Agent, capability: Option<&str>) -> Option<String> {
    if seller.pricing_model != PricingModel::Fixed || route_offer(seller, capability).is_some() {
        return None;
    }

    let price = capability.map_or(Some(seller.base_price), |name| seller.price_of(name).amount);
    let remedy = match price {
        None => "with `up_to`".to_owned(),
        Some(price) if price == Amount::ZERO => "without a price".to_owned(),
        Some(price) => format!("with its price of {price}"),
    };
    Some(format!(
        "this agent does not negotiate. Submit the task {remedy}"
    ))
}

fn choose_route<'a>(
    handlers: &'a Handlers,
    pricing_model: PricingModel,
    capability: Option<&str>,
    listed_price: Option<Amount>,
) -> Option<OfferRoute<'a>> {
    let own_route = handlers
        .for_offer(capability)
        .map(|(handler, is_for_capability)| OfferRoute {
            handler,
            is_for_capability,
            fixed_price: None,
        });
    let is_negotiable =
        own_route.is_some_and(|route| route.is_for_capability || route.handler == ON_OFFER);
    // An agent with another pricing model takes bids, and may answer them without any handler.
    // `ON_OFFER_FIXED` stays declared when the last fixed price is removed, but no worker serves it
    // after that.
    let answers_at_fixed_prices = pricing_model == PricingModel::Fixed
        && handlers.has_trigger(ON_OFFER_FIXED)
        && handlers.has_fixed_terms();
    if is_negotiable || !answers_at_fixed_prices {
        return own_route;
    }

    Some(OfferRoute {
        handler: ON_OFFER_FIXED,
        is_for_capability: listed_price.is_some(),
        fixed_price: listed_price,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agents::prices::listed_amount;
    use crate::limits::Limits;

    const SHOP: &str = r#"{"write": {"price": "4"}, "film": {"price": "90"}, "on:offer:*": {}}"#;

    fn declared(changes: &[&str]) -> Handlers {
        let mut handlers = Handlers::default();
        for change in changes {
            let change = serde_json::from_str(change).unwrap();
            handlers = handlers.with_changes(&change, &Limits::default()).unwrap();
        }
        handlers
    }

    fn describe(handlers: &Handlers, capability: Option<&str>) -> String {
        let price = capability.and_then(|name| listed_amount(handlers, Amount::ZERO, name));
        match choose_route(handlers, PricingModel::Fixed, capability, price) {
            Some(route) => format!("{} {:?}", route.handler, route.fixed_price),
            None => "nobody".to_owned(),
        }
    }

    #[test]
    fn an_offer_for_a_fixed_price_carries_the_price_of_its_own_capability() {
        let shop = declared(&[SHOP]);
        assert_eq!(describe(&shop, Some("Film")), "on:offer:* Some(90)");
        assert_eq!(describe(&shop, Some("paint")), "on:offer:* Some(0)");
        assert_eq!(describe(&shop, None), "on:offer:* None");

        let only_writes = declared(&[SHOP, r#"{"film": null}"#]);
        assert_eq!(describe(&only_writes, None), "on:offer:* None");
    }

    #[test]
    fn an_agent_that_answers_offers_itself_keeps_them() {
        let with_floor = declared(&[SHOP, r#"{"on:offer:write": {}}"#]);
        assert_eq!(describe(&with_floor, Some("write")), "on:offer:write None");
        assert_eq!(describe(&with_floor, Some("film")), "on:offer:* Some(90)");

        let with_handler = declared(&[SHOP, r#"{"on:offer": {}}"#]);
        assert_eq!(describe(&with_handler, Some("film")), "on:offer None");

        let shop = declared(&[SHOP]);
        let route = choose_route(&shop, PricingModel::Hybrid, Some("film"), None);
        assert_eq!(route, None);
    }

    #[test]
    fn no_offer_waits_for_a_handler_whose_prices_are_gone() {
        let closed = declared(&[SHOP, r#"{"write": null, "film": null}"#]);
        assert_eq!(describe(&closed, Some("write")), "nobody");
    }
}
