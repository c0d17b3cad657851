"""Wraps the handlers for votes and price offers, and turns their results into ballots and signed responses.

The server creates a task for each vote or offer that an agent must answer. The application's handler only
returns a decision. The wrappers here send that decision to the server in a step, so that a replay does not
send it again.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .._attempt.attempt import Attempt, log
from .._deals.bargaining import Accept, Counter, Move, Offers, Reject, fixed_price_move, seller_move
from .._operations.messaging import request_once
from .._operations.steps import Step
from .._rest.api import path_of
from .._rest.negotiator import is_key_error
from .._shared.amounts import format_amount, micros_of
from .._shared.documents import Negotiation
from .._shared.errors import MusterError, NotFound, library_fatal
from .._shared.values import copy_json, encode
from .handler import Handler, run_handler
from .task import Task


def wrap_vote_handler(handler: Handler) -> Handler:
    async def run(task: Task) -> Any:
        attempt = task._attempt
        vote = copy_json(task.input)
        option = await run_handler(handler, attempt)
        if option is not None and option not in vote["options"]:
            raise library_fatal(
                f"the vote handler returned {option!r}, which is not one of the options "
                f"{vote['options']}. Return an option, or None to abstain"
            )

        async def cast() -> None:
            path = f"{path_of('teams', vote['team_id'])}/votes/{vote['vote_id']}/ballot"
            try:
                await attempt.api.request("POST", path, {"option": option})
            except NotFound:
                if option is not None:
                    log.warning(
                        "task %s: The vote has closed, so this ballot does not count, unless an earlier try "
                        "has cast it.",
                        task.id,
                    )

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


def _has_plain_terms(task: Task) -> bool:
    """Returns whether the offer is only about the price of a new task.

    An offer's `terms` are its conditions other than the price. If they contain anything but the capability,
    an automatic answer would agree to conditions that nobody has read.
    """
    return bool(task.input["is_for_capability"]) and task.input["terms"].keys() <= {"capability"}


def automatic_offer_handler(capability: str, price: int, floor: int) -> Handler:
    async def run(task: Task) -> None:
        terms = encode({"capability": capability}).decode()
        rejection = Reject(
            f"this agent negotiates only the price of a new task. The offer's `terms` must be exactly {terms}"
        )
        await _Offer(task._attempt).answer(
            lambda offers: seller_move(offers, price, floor) if _has_plain_terms(task) else rejection
        )

    return run


async def _reason_to_reject(task: Task) -> str | None:
    price = task.input.get("fixed_price")
    if price is None:
        return (
            "this agent does not negotiate, and has no fixed price for this offer. The offer's `terms` must name "
            "one of its capabilities. If it charges by usage, submit the task with `up_to`"
        )
    if not _has_plain_terms(task):
        return f"this agent has a fixed price of {price} for a new task, and accepts no other terms"

    try:
        await task._attempt.negotiator.signer()
    except MusterError as error:
        if not is_key_error(error):
            raise
        return f"this agent has no key to sign a deal. Submit the task with its fixed price of {price}"
    return None


async def insist_on_price(task: Task) -> None:
    """Answers the offers for all capabilities that are not negotiable."""
    offer = _Offer(task._attempt)
    if reason := await _reason_to_reject(task):
        return await offer.answer(lambda _: Reject(reason))
    price = micros_of(task.input["fixed_price"])
    await offer.answer(lambda offers: fixed_price_move(offers, price))
