"""Warns if the application runs an agent in a way that keeps the adapter from counting its tokens.

Such tokens are not counted here, because the application may report them with `task.use`.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

from .._attempt.attempt import Attempt
from .._shared.warnings import WorkerWarning

_found_warnings: ContextVar[set[WorkerWarning] | None] = ContextVar("muster_uncounted_runs", default=None)


@contextmanager
def watching_uncounted_runs(attempt: Attempt) -> Iterator[None]:
    """Gives the warnings that the enclosed code has noted, unless that code has reported usage itself."""
    found: set[WorkerWarning] = set()
    report_count = attempt.own_usage_report_count
    token = _found_warnings.set(found)
    try:
        yield
    finally:
        # `reset` fails if the garbage collector closes the caller's coroutine in another context.
        with suppress(ValueError):
            _found_warnings.reset(token)
        has_reported = attempt.own_usage_report_count > report_count
        if not has_reported and not attempt.has_ended:
            for warning in sorted(found):
                attempt.warn(warning)


def note_uncounted_run(warning: WorkerWarning) -> None:
    """Any thread may call this. It does nothing outside `watching_uncounted_runs`."""
    if (found := _found_warnings.get()) is not None:
        found.add(warning)
