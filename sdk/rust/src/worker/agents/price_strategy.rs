//! Chooses the next move in a price negotiation, for a buyer with a maximum price or a seller with
//! a minimum price. This module does no I/O.
//!
//! When a side accepts, the agreed price is the mean of both sides' latest offers. Each
//! counteroffer is therefore chosen so that this mean respects the buyer's maximum or the seller's
//! minimum.

use crate::amount::Amount;

const BUYER_OFFERS_MAX: usize = 3;
const SELLER_OFFERS_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NegotiationMove {
    Accept,
    Counter(Amount),
    /// Rejects the offer with a reason. The other side sees the reason, so the text must not reveal
    /// this side's price limit.
    Reject(String),
}

/// The state of a negotiation, from the viewpoint of the side that moves next.
#[derive(Clone, Copy)]
pub struct NegotiationState {
    /// The other side's latest offer.
    pub theirs: Amount,
    /// Whether the other side signed its latest offer.
    pub is_signed: bool,
    /// This side's latest offer.
    pub own: Option<Amount>,
    pub own_offers: usize,
    pub max_amount: Option<Amount>,
}

impl NegotiationState {
    /// Returns the price that results if this side accepts now. It is the mean of both sides'
    /// latest offers, or the other side's offer if this side has made none.
    pub fn price(&self) -> Amount {
        self.own
            .map_or(self.theirs, |own| Amount((own.0 + self.theirs.0) / 2))
    }

    pub fn buyer_move(&self, limit: Amount) -> NegotiationMove {
        if self.price() <= limit {
            return NegotiationMove::Accept;
        }
        self.counter(
            2 * limit.0 - self.theirs.0,
            BUYER_OFFERS_MAX,
            "the price is above the buyer's limit",
        )
    }

    pub fn seller_move(&self, price: Amount, floor: Amount) -> NegotiationMove {
        let is_first = self.own.is_none();
        let lowest_acceptable = if is_first { price } else { floor };
        if self.is_signed && self.price() >= lowest_acceptable {
            return NegotiationMove::Accept;
        }

        // The seller's first counteroffer is normally its list price. However, the counteroffer is
        // at most twice the buyer's offer or twice the seller's minimum (`floor`), whichever is
        // higher. For example, with a list price of 100, an offer of 10 and a minimum of 20, the
        // result is 40.
        let opening_micros = if is_first {
            price.0.min(2 * self.theirs.max(floor).0)
        } else {
            0
        };
        let reason = if self.is_signed {
            "the offer is too low"
        } else {
            "the offer is not signed"
        };

        self.counter(
            opening_micros.max(2 * floor.0 - self.theirs.0),
            SELLER_OFFERS_MAX,
            reason,
        )
    }

    /// Chooses the move of a seller that agrees to exactly `price`, and never to more.
    pub fn fixed_price_move(&self, price: Amount) -> NegotiationMove {
        if self.price() <= price {
            return self.seller_move(price, price);
        }
        let reason = format!("the offer is too high: offer this agent's fixed price of {price}");
        self.counter(2 * price.0 - self.theirs.0, SELLER_OFFERS_MAX, &reason)
    }

    fn counter(&self, micros: i128, offers_max: usize, reason: &str) -> NegotiationMove {
        let highest = self.max_amount.map_or(i64::MAX.into(), |max| max.0);
        if self.own_offers < offers_max && (0..=highest).contains(&micros) {
            NegotiationMove::Counter(Amount(micros))
        } else {
            NegotiationMove::Reject(reason.to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRICE: Amount = Amount(15);

    fn position(theirs: Amount, own: &[Amount]) -> NegotiationState {
        let max_amount = Some(Amount(2 * PRICE.0));
        NegotiationState {
            theirs,
            is_signed: true,
            own: own.last().copied(),
            own_offers: own.len(),
            max_amount,
        }
    }

    fn up_to(highest: Amount) -> impl Iterator<Item = Amount> {
        (0..=highest.0).map(Amount)
    }

    fn bargain(floor: Amount, offer: Amount, limit: Amount) -> Option<Amount> {
        let mut own = Vec::new();
        let mut theirs = vec![offer];
        for is_seller in [true, false].repeat(5) {
            let now = position(*theirs.last().unwrap(), &own);
            match if is_seller {
                now.seller_move(PRICE, floor)
            } else {
                now.buyer_move(limit)
            } {
                NegotiationMove::Accept => return Some(now.price()),
                NegotiationMove::Reject(_) => return None,
                NegotiationMove::Counter(amount) => own.push(amount),
            }

            (own, theirs) = (theirs, own);
        }

        panic!("the negotiation has passed the server's round limit");
    }

    #[test]
    fn two_libraries_agree_exactly_if_the_limit_reaches_the_floor() {
        for floor in up_to(PRICE) {
            for limit in up_to(Amount(30)) {
                for offer in up_to(limit) {
                    let agreed = bargain(floor, offer, limit);
                    assert_eq!(agreed.is_some(), floor <= limit, "{floor} {offer} {limit}");
                    assert!(agreed.is_none_or(|agreed| (floor..=limit).contains(&agreed)));
                }
            }
        }
    }

    #[test]
    fn no_offer_of_the_other_side_leads_past_a_bound() {
        for bound in up_to(PRICE) {
            for theirs in up_to(Amount(30)) {
                for own in up_to(Amount(30)).map(Some).chain([None]) {
                    let now = position(theirs, own.as_slice());
                    let signed = |chosen| match chosen {
                        NegotiationMove::Accept => now.price(),
                        NegotiationMove::Counter(amount) => position(theirs, &[amount]).price(),
                        NegotiationMove::Reject(_) => bound,
                    };
                    assert!(signed(now.buyer_move(bound)) <= bound);
                    assert!(signed(now.seller_move(PRICE, bound)) >= bound);
                    assert_ne!(
                        NegotiationState {
                            is_signed: false,
                            ..now
                        }
                        .seller_move(PRICE, bound),
                        NegotiationMove::Accept
                    );
                }
            }
        }
    }
}
