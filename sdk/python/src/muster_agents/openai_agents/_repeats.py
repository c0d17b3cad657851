"""Warns if work is repeated because the adapter cannot record it as steps."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from agents import Agent

from .._attempt.attempt import Attempt
from .._frameworks.adapter_warnings import handoff_repeated, subagent_repeated
from ._unsupported import reachable_agents


@contextmanager
def watching_handoff(attempt: Attempt, name: str) -> Iterator[None]:
    """Warns if a replay's handoff callback awaits something, and none of it is an operation of the task."""
    scope = attempt.scope()
    unreached = attempt.replay.recorded_path_of(scope).skipped_effects()
    is_replay = any(record["name"] == "model" for record in unreached)
    last_order = scope.last_order
    # The event loop sets this only if the callback pauses.
    has_paused = asyncio.Event()
    attempt.loop.call_soon(has_paused.set)

    yield
    if is_replay and has_paused.is_set() and scope.last_order == last_order:
        attempt.warn(handoff_repeated(name))


def warn_if_subagent_restarts(attempt: Attempt, agent: Agent[Any]) -> None:
    """Call this in the step of a tool that runs a whole agent without recording it."""
    scope = attempt.scope()
    has_tools = any(reachable.tools or reachable.mcp_servers for reachable in reachable_agents(agent))
    # Tools that use the step's idempotency key are safe to repeat.
    if scope.tries > 1 and has_tools and "idempotency_key" not in scope.state:
        attempt.warn(subagent_repeated(agent.name))
