"""Wraps the handlers for votes and price offers, and turns their results into ballots and signed responses.

The server creates a task for each vote or offer that an agent must answer. The application's handler only
returns a decision. The wrappers here send that decision to the server in a step, so that a replay does not
send it again.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .._attempt.attempt import Attempt
from .._deals.bargaining import Accept, Counter, Move, Offers, Reject, seller_move
from .._operations.messaging import request_once
from .._operations.steps import Step
from .._rest.api import path_of
from .._shared.amounts import format_amount, micros_of
from .._shared.documents import Negotiation
from .._shared.errors import Fatal, NotFound
from .._shared.values import copy_json, encode
from .handler import Handler, run_handler
from .task import Task


def wrap_vote_handler(handler: Handler) -> Handler:
    async def run(task: Task) -> Any:
        attempt = task._attempt
        vote = copy_json(task.input)
        option = await run_handler(handler, attempt)
        if option is None:
            return None

        if option not in vote["options"]:
            raise Fatal(
                f"the vote handler returned {option!r}, which is not one of the options "
                f"{vote['options']}. Return an option, or None to abstain"
            )

        async def cast() -> None:
            path = f"{path_of('teams', vote['team_id'])}/votes/{vote['vote_id']}/ballot"
            # The vote may have closed meanwhile.
            with suppress(NotFound):
                await attempt.api.request("POST", path, {"option": option})

        await request_once(attempt, Step("cast the ballot", id="ballot"), cast)
        return option

    return run


class _Offer:
    """The buyer's offer that a task is about."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._id: str = attempt.task["input"]["negotiation_id"]
        self._round: int = attempt.task["input"]["round"]

    async def price(self) -> str | None:
        """Returns the price that the buyer would pay if the seller accepted now.

        Returns None if the offer can no longer be answered.
        """

        async def read() -> str | None:
            negotiation = await self._negotiation_if_latest()
            return format_amount(Offers.from_negotiation(negotiation).price) if negotiation else None

        return await request_once(self._attempt, Step("read the offer", id="offer"), read)

    async def answer(self, choose: Callable[[Offers], Move]) -> None:
        async def move() -> None:
            if negotiation := await self._negotiation_if_latest():
                await self._attempt.negotiator.move(negotiation, choose(Offers.from_negotiation(negotiation)))

        await request_once(self._attempt, Step("answer the offer", id="offer"), move)

    async def _negotiation_if_latest(self) -> Negotiation | None:
        """Returns the negotiation if it is still open and this offer is its latest. Otherwise returns None.

        If the buyer has made a later offer, a separate task answers that offer.
        """
        with suppress(NotFound):
            negotiation = await self._attempt.negotiator.read(self._id)
            if negotiation["status"] == "open" and negotiation["round"] == self._round:
                return negotiation
        return None


def _move_for(answer: object, offers: Offers) -> Move:
    if answer is True:
        # An unsigned offer cannot be accepted. In that case, make a counteroffer at the same price, which
        # asks the buyer to sign.
        return Accept() if offers.is_signed else Counter(offers.price)
    if answer is False or answer is None:
        return Reject("the seller has declined the offer")
    return Counter(micros_of(answer, "a counteroffer"))


def wrap_offer_handler(handler: Handler) -> Handler:
    async def run(task: Task) -> Any:
        attempt = task._attempt
        offer = _Offer(task._attempt)
        if (price := await offer.price()) is None:
            return None
        attempt.task["input"] = {**task.input, "price": price}
        answer = await run_handler(handler, attempt)
        await offer.answer(lambda offers: _move_for(answer, offers))
        return answer

    return run


def automatic_offer_handler(capability: str, price: int, floor: int) -> Handler:
    async def run(task: Task) -> None:
        # An offer's `terms` are its conditions other than the price. Negotiate automatically only if the
        # terms contain nothing but the capability. Otherwise the seller would agree to conditions that nobody
        # has read.
        has_plain_terms = task.input["is_for_capability"] and task.input["terms"].keys() <= {"capability"}
        terms = encode({"capability": capability}).decode()
        rejection = Reject(
            f"this agent negotiates only the price of a new task. The offer's `terms` must be exactly {terms}"
        )
        await _Offer(task._attempt).answer(
            lambda offers: seller_move(offers, price, floor) if has_plain_terms else rejection
        )

    return run
