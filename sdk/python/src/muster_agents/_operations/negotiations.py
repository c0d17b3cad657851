"""Implements `task.negotiate`, with which this task's agent (the buyer) agrees a price with another agent
(the seller).

One step opens the negotiation. The task then waits for the seller, and runs one more step to respond to each
change. The response is a *move*: an offer, an acceptance or a rejection.

Amounts of money are in millionths of a unit (*micros*).
"""

import functools
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TypedDict

from .._attempt.attempt import Attempt
from .._deals.bargaining import Offers, buyer_move
from .._rest.targets import agent_id, agent_name
from .._shared.amounts import format_amount, micros_of
from .._shared.documents import Negotiation
from .._shared.errors import MusterError, NoDeal, NotFound, library_fatal
from .._shared.marketplace import AgentTarget, Deal
from .._shared.options import Amount
from .._shared.values import Duration, milliseconds, without_none
from .events import DEAL_PREFIX, receive
from .messaging import remaining_ms, request_once
from .steps import Step, idempotency_key

# When a task ends, the server rejects its open negotiations on the buyer's behalf, with this reason. A retry
# of the task then opens a new negotiation.
_TASK_ENDED = "its task has ended"
_SELLER_ERRORS = ("agent_unavailable", "capability_mismatch", "amount_exceeds_maximum")


class _NegotiationState(TypedDict):
    """The state of a negotiation, as a step records it."""

    negotiation_id: str
    # The id of the task that ran the step. If it differs from the current task's id, the current task is a
    # retry that inherited the step.
    task_id: str
    # The server's status, or `withdrawn`.
    status: str
    reason: str | None
    provider_agent_id: str
    agreement_id: str | None
    amount: str


def _to_state(attempt: Attempt, negotiation: Negotiation) -> _NegotiationState:
    is_ended_by_buyer = negotiation["ended_by"] == negotiation["client_agent_id"]
    is_withdrawn = is_ended_by_buyer and negotiation["reason"] == _TASK_ENDED
    return {
        "negotiation_id": negotiation["id"],
        "task_id": attempt.task["id"],
        "status": "withdrawn" if is_withdrawn else negotiation["status"],
        "reason": negotiation["reason"],
        "provider_agent_id": negotiation["provider_agent_id"],
        "agreement_id": negotiation["agreement_id"],
        "amount": format_amount(Offers.from_negotiation(negotiation).price),
    }


@contextmanager
def _seller_errors_as_no_deal(seller: str) -> Iterator[None]:
    """Converts the errors that the seller has caused. The buyer's own mistakes stay as they are.

    Use this inside a step, so that a replay raises whichever error the step has recorded.
    """
    try:
        yield
    except MusterError as error:
        is_about_seller = error.code in _SELLER_ERRORS or error.details.get("field") == "to_agent_id"
        # `negotiate` converts `NotFound`.
        if is_about_seller and not isinstance(error, NotFound):
            raise NoDeal(f"there is no deal with {seller}: {error}") from error
        raise


async def negotiate(
    attempt: Attempt,
    agent: AgentTarget,
    offer: Amount,
    limit: Amount | None,
    capability: str | None,
    timeout: Duration | None,
) -> Deal:
    # Fail early if the caller is a LangGraph node, because a node could open the negotiation but not wait for
    # the seller. `scope()` raises an error inside a node.
    attempt.scope()

    seller = agent_name(agent)
    bid = micros_of(offer, "`offer`")
    limit_micros = bid if limit is None else micros_of(limit, "`limit`")
    if bid > limit_micros:
        raise library_fatal(
            "`offer` must not be above `limit`: `offer` is your opening price, and `limit` is the most "
            "that you will pay"
        )

    timeout_ms = None if timeout is None else milliseconds(timeout)
    if timeout_ms == 0:
        raise library_fatal("`timeout` must be positive")

    if (
        capability is None
        and isinstance(agent, Mapping)
        and isinstance(agent_capability := agent.get("capability"), str)
    ):
        capability = agent_capability

    try:
        result = await _bargain(attempt, seller, bid, limit_micros, capability, timeout_ms)
        while result["status"] in ("withdrawn", "expired"):
            result = await _bargain(attempt, seller, bid, limit_micros, capability, timeout_ms)
    except NotFound as error:
        raise NoDeal(f"the agent {seller} was not found, or does not accept work from you") from error

    if not result["agreement_id"]:
        raise NoDeal(f"the negotiation with {seller} was rejected: {result['reason'] or 'no reason given'}")
    if micros_of(result["amount"]) > limit_micros:
        raise NoDeal(
            f"the agreed price of {result['amount']} is above the limit of {format_amount(limit_micros)}"
        )
    return Deal(result["agreement_id"], result["provider_agent_id"], capability, result["amount"])


async def _bargain(
    attempt: Attempt, seller: str, bid: int, limit: int, capability: str | None, timeout_ms: int | None
) -> _NegotiationState:
    """Runs one negotiation to its end.

    After the opening step, every operation has the negotiation's id in its key. A replay can therefore tell
    parallel negotiations apart, whatever order they run in.
    """

    async def open() -> _NegotiationState:
        seller_id = await agent_id(attempt.api, seller)
        terms = without_none(capability=capability)
        id = await idempotency_key(attempt)
        left_ms = None if timeout_ms is None else remaining_ms(attempt, timeout_ms)
        with _seller_errors_as_no_deal(seller):
            negotiation = await attempt.negotiator.open(
                id, seller_id, bid, terms, attempt.task["id"], left_ms
            )

        return _to_state(attempt, negotiation)

    # The timeout is not among the step's arguments, so that adding one does not disturb parked tasks.
    opening = Step(f"negotiate with {seller}")
    state = await request_once(attempt, opening, open, bid, limit, capability)
    id = state["negotiation_id"]
    respond = functools.partial(_respond, attempt, id, limit, state["task_id"])
    while state["status"] == "open":
        # The server sends this event whenever the negotiation changes. `None, ...` means no timeout and no
        # default.
        await receive(attempt, DEAL_PREFIX + id, None, ...)
        state = await request_once(attempt, Step("answer the seller", id=id), respond)
    return state


async def _respond(attempt: Attempt, id: str, limit: int, opening_task_id: str) -> _NegotiationState:
    """Reads the negotiation from the server, and responds if it is the buyer's turn.

    The event that woke the task only says that something may have changed. The seller may have made several
    moves since the last read, or none.
    """
    negotiation = await attempt.negotiator.read(id)
    is_own_turn = negotiation["offers"][-1]["agent_id"] == negotiation["provider_agent_id"]
    if negotiation["status"] == "open" and is_own_turn:
        move = buyer_move(Offers.from_negotiation(negotiation), limit)
        with _seller_errors_as_no_deal(negotiation["provider_agent_id"]):
            negotiation = await attempt.negotiator.move(negotiation, move)
    # Raise `NoDeal` inside the step, so that the step fails. If the task then fails and is retried, the retry
    # runs this step again and opens a new negotiation.
    if negotiation["status"] == "expired" and opening_task_id == attempt.task["id"]:
        raise NoDeal(f"the negotiation with {negotiation['provider_agent_id']} has expired")
    return _to_state(attempt, negotiation)
