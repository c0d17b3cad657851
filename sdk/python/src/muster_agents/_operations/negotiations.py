"""Implements `task.negotiate` for the buyer. One step opens the negotiation, and one more step handles each
change.
"""

import functools
from collections.abc import Mapping
from typing import TypedDict

from .._attempt.attempt import Attempt
from .._deals.bargaining import Offers, buyer_move
from .._rest.targets import agent_id, agent_name
from .._shared.amounts import format_amount, micros_of
from .._shared.documents import Negotiation
from .._shared.errors import Fatal, NoDeal, NotFound
from .._shared.marketplace import AgentTarget, Deal
from .._shared.options import Amount
from .._shared.values import without_none
from .events import DEAL_PREFIX, receive
from .messaging import request_once
from .steps import Step, idempotency_key

# When a task ends, the server rejects its open negotiations on the buyer's behalf, with this reason. A retry
# of the task then opens a new negotiation.
_TASK_ENDED = "its task has ended"


class _Standing(TypedDict):
    """The state of a negotiation, as a step records it."""

    negotiation_id: str
    # The task that ran the step. A retry uses it to recognise a step of the original task.
    task_id: str
    # The server's status, or `withdrawn`.
    status: str
    reason: str | None
    provider_agent_id: str
    agreement_id: str | None
    amount: str


def _standing(attempt: Attempt, negotiation: Negotiation) -> _Standing:
    is_own_end = negotiation["ended_by"] == negotiation["client_agent_id"]
    is_withdrawn = is_own_end and negotiation["reason"] == _TASK_ENDED
    return {
        "negotiation_id": negotiation["id"],
        "task_id": attempt.task["id"],
        "status": "withdrawn" if is_withdrawn else negotiation["status"],
        "reason": negotiation["reason"],
        "provider_agent_id": negotiation["provider_agent_id"],
        "agreement_id": negotiation["agreement_id"],
        "amount": format_amount(Offers.of(negotiation).price),
    }


async def negotiate(
    attempt: Attempt, agent: AgentTarget, offer: Amount, limit: Amount | None, capability: str | None
) -> Deal:
    # This call fails in a LangGraph node, which could open a negotiation but could not wait for it.
    attempt.scope()

    seller = agent_name(agent)
    bid = micros_of(offer, "`offer`")
    most = bid if limit is None else micros_of(limit, "`limit`")
    if bid > most:
        raise Fatal(
            "`offer` must not be above `limit`: `offer` is your opening price, and `limit` is the most "
            "that you will pay"
        )

    if (
        capability is None
        and isinstance(agent, Mapping)
        and isinstance(found := agent.get("capability"), str)
    ):
        capability = found

    try:
        end = await _bargain(attempt, seller, bid, most, capability)
        while end["status"] in ("withdrawn", "expired"):
            end = await _bargain(attempt, seller, bid, most, capability)
    except NotFound as error:
        raise NoDeal(f"the agent {seller} was not found, or does not accept work from you") from error

    if not end["agreement_id"]:
        raise NoDeal(f"the negotiation with {seller} was rejected: {end['reason'] or 'no reason given'}")
    if micros_of(end["amount"]) > most:
        raise NoDeal(f"the agreed price of {end['amount']} is above the limit of {format_amount(most)}")
    return Deal(end["agreement_id"], end["provider_agent_id"], capability, end["amount"])


async def _bargain(attempt: Attempt, seller: str, bid: int, limit: int, capability: str | None) -> _Standing:
    """Runs one negotiation to its end.

    The keys of the later operations contain the negotiation's id, so parallel negotiations can run in any
    order.
    """

    async def open() -> _Standing:
        to = await agent_id(attempt.api, seller)
        terms = without_none(capability=capability)
        id = await idempotency_key(attempt)
        return _standing(attempt, await attempt.negotiator.open(id, to, bid, terms, attempt.task["id"]))

    opening = Step(f"negotiate with {seller}")
    standing = await request_once(attempt, opening, open, bid, limit, capability)
    id = standing["negotiation_id"]
    answer = functools.partial(_answer, attempt, id, limit, standing["task_id"])
    while standing["status"] == "open":
        await receive(attempt, DEAL_PREFIX + id, None, ...)
        standing = await request_once(attempt, Step("answer the seller", id=id), answer)
    return standing


async def _answer(attempt: Attempt, id: str, limit: int, opener: str) -> _Standing:
    """Responds to the current state on the server, because one event can stand for several moves or for none."""
    negotiation = await attempt.negotiator.read(id)
    is_own_turn = negotiation["offers"][-1]["agent_id"] == negotiation["provider_agent_id"]
    if negotiation["status"] == "open" and is_own_turn:
        negotiation = await attempt.negotiator.move(negotiation, buyer_move(Offers.of(negotiation), limit))
    # This fails the step. If the handler does not catch it, a retry runs the step again and opens a new negotiation.
    if negotiation["status"] == "expired" and opener == attempt.task["id"]:
        raise NoDeal(f"the negotiation with {negotiation['provider_agent_id']} has expired")
    return _standing(attempt, negotiation)
