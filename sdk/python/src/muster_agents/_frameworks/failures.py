"""Fails a task for a reason that an adapter has found."""

from typing import NoReturn, cast

from .._attempt.attempt import Attempt
from .._shared.errors import Fatal, MusterError, make_fatal


def fatal_error(message: str, code: str) -> Fatal:
    error = MusterError(message, code)
    make_fatal(error)
    return cast(Fatal, error)


def fail_task(attempt: Attempt, error: Exception) -> NoReturn:
    """Ends the attempt even if the framework or the handler catches errors. Any thread may call this."""
    if attempt.is_own_thread():
        attempt.fail_with(error)
        attempt.raise_if_ended()
    else:
        attempt.loop.call_soon_threadsafe(attempt.fail_with, error)
    raise error
