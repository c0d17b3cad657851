"""Notices if the application runs an agent in a way that keeps the adapter from counting its tokens.

Such tokens are not counted here, because the application may report them with `task.use`.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

from .._attempt.attempt import Attempt
from .._operations.meters import count_usage
from .uncounted_usage import UNCOUNTED_RUNS, note_uncounted, record_own_report


@dataclass
class _Watch:
    attempt: Attempt
    # How often the application had reported usage when the watch began.
    report_count: int
    agents: list[str] = field(default_factory=list)


_current_watch: ContextVar[_Watch | None] = ContextVar("muster_uncounted_runs", default=None)


@asynccontextmanager
async def watching_uncounted_runs(attempt: Attempt) -> AsyncIterator[None]:
    """Reports the agents that the enclosed code has noted, unless that code has reported usage itself."""
    watch = _Watch(attempt, attempt.own_usage_report_count)
    token = _current_watch.set(watch)
    try:
        yield
    finally:
        # `reset` fails if the garbage collector closes the caller's coroutine in another context.
        with suppress(ValueError):
            _current_watch.reset(token)
        await _report(watch)


def note_uncounted_run(agent: str) -> None:
    """Any thread may call this. It does nothing outside `watching_uncounted_runs`."""
    if watch := _current_watch.get():
        watch.agents.append(agent)


async def report_uncounted_runs() -> None:
    """Call this before a model request, because a hook may have run an agent since the run's watch began."""
    if watch := _current_watch.get():
        await _report(watch)


async def _report(watch: _Watch) -> None:
    attempt = watch.attempt
    if attempt.has_ended:
        return
    await record_own_report(attempt)

    agents, watch.agents = watch.agents, []
    if not agents or attempt.own_usage_report_count > watch.report_count:
        return

    for agent in agents:
        note_uncounted(attempt, agent, "tokens", "cost")
    if attempt.has_budget:
        await count_usage(attempt, {UNCOUNTED_RUNS: len(agents)})
