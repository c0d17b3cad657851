"""Warns if the application runs an agent in a way that keeps the adapter from counting its tokens.

Such tokens are not counted here, because the application may report them with `task.use`.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from .._attempt.attempt import Attempt

_found_agents: ContextVar[set[str] | None] = ContextVar("muster_uncounted_runs", default=None)


@contextmanager
def watching_uncounted_runs(attempt: Attempt) -> Iterator[None]:
    """Warns of the agents that the enclosed code has noted, unless that code has reported usage itself."""
    found: set[str] = set()
    report_count = attempt.own_usage_report_count
    token = _found_agents.set(found)
    try:
        yield
    finally:
        # `reset` fails if the garbage collector closes the caller's coroutine in another context.
        with suppress(ValueError):
            _found_agents.reset(token)
        has_reported = attempt.own_usage_report_count > report_count
        if not has_reported and not attempt.has_ended:
            for agent in sorted(found):
                attempt.warn("usage_missing", agent)


def note_uncounted_run(agent: str) -> None:
    """Any thread may call this. It does nothing outside `watching_uncounted_runs`."""
    if (found := _found_agents.get()) is not None:
        found.add(agent)
