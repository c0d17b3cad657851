"""Notices if the application runs an agent in a way that keeps the adapter from counting its tokens.

Such tokens are not counted here, because the application may report them with `task.use`.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

from .._attempt.attempt import Attempt
from .uncounted_usage import kinds_of, note_missing, store_marks


@dataclass
class _Watch:
    attempt: Attempt
    # The length of `attempt.own_reports` when the watch began.
    report_count: int
    agents: list[str] = field(default_factory=list)


_current_watch: ContextVar[_Watch | None] = ContextVar("muster_uncounted_runs", default=None)


@asynccontextmanager
async def watching_uncounted_runs(attempt: Attempt) -> AsyncIterator[None]:
    """Reports the agents that the enclosed code has noted. They cause no warning if it has reported their usage."""
    watch = _Watch(attempt, len(attempt.own_reports))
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
    agents, watch.agents = watch.agents, []
    if not agents or attempt.has_ended:
        return

    if not kinds_of(attempt.own_reports[watch.report_count :]):
        for agent in agents:
            attempt.warn("usage_missing", agent)
    note_missing(attempt, "tokens", "cost")
    await store_marks(attempt)
