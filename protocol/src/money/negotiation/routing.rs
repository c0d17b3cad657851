//! Chooses which of a seller's handlers answers a price offer.
//!
//! The seller's own offer handlers come first. A library worker also declares [`ON_OFFER_FIXED`]
//! if it sells something that is not negotiable. That handler agrees to the listed price, and
//! rejects all other offers with a reason, so that the buyer does not wait in vain.

use crate::agents::agent::PricingModel;
use crate::agents::handlers::{Handlers, ON_OFFER, ON_OFFER_FIXED};
use crate::base::amount::Amount;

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
pub fn route_offer<'a>(
    handlers: &'a Handlers,
    pricing_model: PricingModel,
    capability: Option<&str>,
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
    let answers_at_fixed_prices =
        pricing_model == PricingModel::Fixed && handlers.has_trigger(ON_OFFER_FIXED);
    if is_negotiable || !answers_at_fixed_prices {
        return own_route;
    }

    let fixed_price = capability
        .or_else(|| handlers.only_priced_capability())
        .and_then(|capability| handlers.options_for(capability).price);
    let fixed_route = OfferRoute {
        handler: ON_OFFER_FIXED,
        is_for_capability: fixed_price.is_some(),
        fixed_price,
    };
    if fixed_price.is_some() {
        return Some(fixed_route);
    }

    // Any handler can reject the offer. `ON_OFFER_FIXED` stays declared when the last fixed price
    // is removed, but no worker serves it after that.
    own_route.or(handlers.has_fixed_terms().then_some(fixed_route))
}

#[cfg(test)]
mod tests {
    use super::*;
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
        match route_offer(handlers, PricingModel::Fixed, capability) {
            Some(route) => format!("{} {:?}", route.handler, route.fixed_price),
            None => "nobody".to_owned(),
        }
    }

    #[test]
    fn an_offer_for_a_fixed_price_carries_the_price_of_its_own_capability() {
        let shop = declared(&[SHOP]);
        assert_eq!(describe(&shop, Some("Film")), "on:offer:* Some(90)");
        assert_eq!(describe(&shop, Some("paint")), "on:offer:* None");
        assert_eq!(describe(&shop, None), "on:offer:* None");

        let only_writes = declared(&[SHOP, r#"{"film": null}"#]);
        assert_eq!(describe(&only_writes, None), "on:offer:* Some(4)");
    }

    #[test]
    fn an_agent_that_answers_offers_itself_keeps_them() {
        let with_floor = declared(&[SHOP, r#"{"on:offer:write": {}}"#]);
        assert_eq!(describe(&with_floor, Some("write")), "on:offer:write None");
        assert_eq!(describe(&with_floor, Some("film")), "on:offer:* Some(90)");

        let with_handler = declared(&[SHOP, r#"{"on:offer": {}}"#]);
        assert_eq!(describe(&with_handler, Some("film")), "on:offer None");

        let shop = declared(&[SHOP]);
        assert_eq!(route_offer(&shop, PricingModel::Hybrid, Some("film")), None);
    }

    #[test]
    fn no_offer_waits_for_a_handler_whose_prices_are_gone() {
        let closed = declared(&[SHOP, r#"{"write": null, "film": null}"#]);
        assert_eq!(describe(&closed, Some("write")), "nobody");
    }
}
