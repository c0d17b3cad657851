"""Chooses the next move in a price negotiation.

A buyer has a maximum price, the *limit*. A seller has a minimum price, the *floor*. When a side accepts, the
agreed price is the mean of both sides' latest offers. So the limit and the floor apply to that mean, and not
to a single offer. For example, if the floor is 10 and the buyer bids 8, the seller must ask for at least 12.

Amounts are in millionths.
"""

from dataclasses import dataclass

from .._shared.amounts import MICROS_MAX, format_amount, micros_of
from .._shared.documents import Negotiation

_BUYER_OFFERS_MAX = 3
_SELLER_OFFERS_MAX = 4


@dataclass(frozen=True)
class Accept:
    pass


@dataclass(frozen=True)
class Counter:
    amount: int


@dataclass(frozen=True)
class Reject:
    reason: str


Move = Accept | Counter | Reject


@dataclass(frozen=True)
class Offers:
    """Each side's offers so far, in a negotiation that the buyer has opened."""

    buyer: list[int]
    seller: list[int]
    amount_max: int = MICROS_MAX
    # An opening offer without a signature cannot be accepted.
    is_signed: bool = True

    @staticmethod
    def from_negotiation(negotiation: Negotiation) -> "Offers":
        offers = negotiation["offers"]
        buyer = [offer for offer in offers if offer["agent_id"] == negotiation["client_agent_id"]]
        seller = [offer for offer in offers if offer["agent_id"] == negotiation["provider_agent_id"]]
        return Offers(
            [micros_of(offer["amount"]) for offer in buyer],
            [micros_of(offer["amount"]) for offer in seller],
            micros_of(negotiation["max_amount"]) if negotiation["max_amount"] else MICROS_MAX,
            bool(buyer[-1]["signature"]),
        )

    @property
    def price(self) -> int:
        """The price that is agreed if the latest offer is accepted."""
        return (self.buyer[-1] + self.seller[-1]) // 2 if self.seller else self.buyer[-1]


def buyer_move(offers: Offers, limit: int) -> Move:
    if offers.price <= limit:
        return Accept()
    amount = 2 * limit - offers.seller[-1]
    if len(offers.buyer) < _BUYER_OFFERS_MAX and 0 <= amount <= offers.amount_max:
        return Counter(amount)
    return Reject("the price is above the buyer's limit")


def seller_move(offers: Offers, price: int, floor: int) -> Move:
    if offers.is_signed and offers.price >= (floor if offers.seller else price):
        return Accept()

    bid = offers.buyer[-1]
    # If the buyer accepts, the price is the mean of the bid and the counteroffer. So the seller must ask for
    # at least `2 * floor - bid` to keep the price from falling below the floor. In its first counteroffer,
    # the seller may ask for more.
    opening_amount = 0 if offers.seller else min(price, 2 * max(bid, floor))
    amount = max(2 * floor - bid, opening_amount)
    if len(offers.seller) < _SELLER_OFFERS_MAX and amount <= offers.amount_max:
        return Counter(amount)
    return Reject("the offer is too low")


def fixed_price_move(offers: Offers, price: int) -> Move:
    """Chooses the move of a seller that agrees to exactly `price`, and never to more."""
    if offers.price <= price:
        return seller_move(offers, price, price)

    amount = 2 * price - offers.buyer[-1]
    if len(offers.seller) < _SELLER_OFFERS_MAX and amount >= 0:
        return Counter(amount)
    return Reject(f"the offer is too high: offer this agent's fixed price of {format_amount(price)}")
