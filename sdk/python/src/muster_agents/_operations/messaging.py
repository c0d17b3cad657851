"""The steps that find agents, send them messages and use realtime channels.

Each request runs as a step, so that a replay does not repeat it. Some requests, such as sending a message,
have an effect that others can see. These are marked with `is_effect`. A replay treats two such requests as
interchangeable if their arguments are equal.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeVar, cast

from .._attempt.attempt import Attempt
from .._attempt.graph_nodes import Send, current_node
from .._replay.digests import digest_of_arguments
from .._replay.earlier_ids import with_earlier_ids
from .._rest import agents, realtime
from .._rest.targets import agent_name
from .._shared.channels import Peer
from .._shared.encoding import checked_json, checked_str
from .._shared.errors import MusterError, RetryLater, as_library_error, refusals_as_fatal
from .._shared.marketplace import AgentFilter, AgentTarget, DiscoveredAgent
from .._shared.values import digest
from .background import request_key, run_once
from .meters import exempt_from_budget
from .steps import Step

T = TypeVar("T")

_TIMEOUT_MS_MIN = 1_000


def _earlier_digests(attempt: Attempt, arguments: tuple[Any, ...]) -> tuple[str, ...]:
    """Returns the digests that the tasks before this retry would have recorded for a request, with their own ids."""
    candidates = with_earlier_ids(attempt.replay.task_ids, arguments)
    return tuple(digest_of_arguments((digest(candidate),), {}) for candidate in candidates)


def _wait_at_limit_ms(error: MusterError) -> int | None:
    """Returns how long to wait if the error is about a limit that frees itself, such as that on open votes."""
    return error.details.get("retry_after_ms") if error.code == "limit_reached" else None


def remaining_ms(attempt: Attempt, timeout_ms: int) -> int:
    """Returns what is left of a timeout after the caller's step has waited at a limit.

    This reads no clock, because a request that is repeated after a crash must be the same.
    """
    waited_ms = attempt.scope().state.get("waited_ms", 0)
    return max(timeout_ms - waited_ms, min(timeout_ms, _TIMEOUT_MS_MIN))


async def request_once(
    attempt: Attempt, step: Step, work: Callable[[], Awaitable[T]], *arguments: Any, is_effect: bool = False
) -> T:
    """Runs a step that only sends requests to Muster. Its result must be JSON."""

    async def request() -> T:
        with attempt.end_if_claim_lost():
            try:
                return await work()
            except MusterError as error:
                if wait_ms := _wait_at_limit_ms(error):
                    state = attempt.scope().state
                    state["waited_ms"] = state.get("waited_ms", 0) + wait_ms
                    raise as_library_error(RetryLater(wait_ms / 1000, str(error))) from error
                raise
        raise asyncio.CancelledError

    earlier_digests = _earlier_digests(attempt, arguments) if is_effect else ()
    # If the server rejects the request, the task is not tried again. The step runs even if the task's
    # spending limit is used up.
    with refusals_as_fatal(), exempt_from_budget(attempt):
        result = await run_once(
            attempt, step, request, digest(arguments), is_effect=is_effect, earlier_digests=earlier_digests
        )
        return cast(T, result)


async def discover(attempt: Attempt, capability: str, raw_filter: AgentFilter) -> list[DiscoveredAgent]:
    filter = checked_json("a filter", raw_filter)
    step = Step(f"discover {checked_str('a capability', capability)}", reverses_nothing=True)
    return await request_once(attempt, step, lambda: agents.discover(attempt.api, capability, filter), filter)


async def send(attempt: Attempt, agent: AgentTarget, type: str, payload: Any) -> str:
    recipient = agent_name(agent)
    message = (recipient, checked_str("a message's type", type), checked_json("a payload", payload))

    async def post() -> str:
        key = await request_key(attempt, *message)
        return await agents.send_message(attempt.api, attempt.negotiator, *message, key, attempt.task["id"])

    return await request_once(attempt, Step(f"send {type} to {recipient}"), post, *message, is_effect=True)


async def _send_message(attempt: Attempt, recipient: str, key: str, send: Send) -> None:
    # Inside a LangGraph node, the request is not a step, so no record keeps it from being repeated.
    node = current_node.get(attempt)
    try:
        await (node.send_once(recipient, key, send) if node else send())
    except MusterError as error:
        # A mismatch means that an interrupted try has sent the message, and that the data has changed since.
        if error.code != "idempotency_mismatch":
            raise


async def publish(attempt: Attempt, channel: str, raw_data: Any) -> None:
    data = checked_json("the data to publish", raw_data)
    name = f"publish to {checked_str('a channel', channel)}"

    async def post() -> None:
        key = await request_key(attempt, channel, data)
        await _send_message(attempt, name, key, lambda: realtime.publish(attempt.api, channel, data, key))

    await request_once(attempt, Step(name), post, data, is_effect=True)


async def send_to_peer(attempt: Attempt, peer: str, raw_data: Any) -> None:
    data = checked_json("the data to send", raw_data)
    name = f"send to peer {checked_str('a peer id', peer)}"

    async def post() -> None:
        key = await request_key(attempt, peer, data)
        await _send_message(
            attempt,
            name,
            key,
            lambda: realtime.send_to_peer(attempt.api, peer, data, key, attempt.task["id"]),
        )

    await request_once(attempt, Step(name), post, data, is_effect=True)


async def peers(attempt: Attempt, channel: str) -> list[Peer]:
    step = Step(f"peers of {checked_str('a channel', channel)}", reverses_nothing=True)
    return await request_once(attempt, step, lambda: realtime.peers(attempt.api, channel))
