//! Chooses the next move of a buyer with a limit, or of a seller with a floor. It does no I/O.
//!
//! An acceptance signs the mean of both sides' latest offers. Each counteroffer therefore keeps
//! that mean within the bound.

use crate::amount::Amount;

const BUYER_OFFERS_MAX: usize = 3;
const SELLER_OFFERS_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Move {
    Accept,
    Counter(Amount),
    /// The other side is shown this reason, so it must not reveal the bound.
    Reject(String),
}

/// A negotiation as the side that is to move sees it.
#[derive(Clone, Copy)]
pub struct Position {
    pub theirs: Amount,
    pub is_signed: bool,
    pub own: Option<Amount>,
    pub own_offers: usize,
    pub max_amount: Option<Amount>,
}

impl Position {
    /// The amount that an acceptance would sign.
    pub fn price(&self) -> Amount {
        self.own
            .map_or(self.theirs, |own| Amount((own.0 + self.theirs.0) / 2))
    }

    pub fn buyer_move(&self, limit: Amount) -> Move {
        if self.price() <= limit {
            return Move::Accept;
        }
        self.counter(
            2 * limit.0 - self.theirs.0,
            BUYER_OFFERS_MAX,
            "the price is above the buyer's limit",
        )
    }

    pub fn seller_move(&self, price: Amount, floor: Amount) -> Move {
        let is_first = self.own.is_none();
        if self.is_signed && self.price() >= if is_first { price } else { floor } {
            return Move::Accept;
        }

        let asked = if is_first {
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
            asked.max(2 * floor.0 - self.theirs.0),
            SELLER_OFFERS_MAX,
            reason,
        )
    }

    fn counter(&self, micros: i128, offers_max: usize, reason: &str) -> Move {
        let highest = self.max_amount.map_or(i64::MAX.into(), |max| max.0);
        if self.own_offers < offers_max && (0..=highest).contains(&micros) {
            Move::Counter(Amount(micros))
        } else {
            Move::Reject(reason.to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRICE: Amount = Amount(15);

    fn position(theirs: Amount, own: &[Amount]) -> Position {
        let max_amount = Some(Amount(2 * PRICE.0));
        Position {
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
                Move::Accept => return Some(now.price()),
                Move::Reject(_) => return None,
                Move::Counter(amount) => own.push(amount),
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
                        Move::Accept => now.price(),
                        Move::Counter(amount) => position(theirs, &[amount]).price(),
                        Move::Reject(_) => bound,
                    };
                    assert!(signed(now.buyer_move(bound)) <= bound);
                    assert!(signed(now.seller_move(PRICE, bound)) >= bound);
                    assert_ne!(
                        Position {
                            is_signed: false,
                            ..now
                        }
                        .seller_move(PRICE, bound),
                        Move::Accept
                    );
                }
            }
        }
    }
}
