"""Keeps a worker that is shutting down (draining) from starting a step that its exit might interrupt."""

import asyncio

from .._attempt.attempt import Attempt
from .._replay.scope import Scope, Wait


def is_handing_over(attempt: Attempt) -> bool:
    """Returns whether a step is waiting to be run by another worker."""
    return attempt.stop.is_draining and any(wait.needs_new_worker for wait in attempt.replay.waits)


def has_running_step(attempt: Attempt, besides: Scope | None = None) -> bool:
    scopes = (context.scope for context in attempt.running_steps)
    return any(scope is not besides and scope.is_open and scope.operation.kind == "step" for scope in scopes)


async def block_if_draining(attempt: Attempt, scope: Scope) -> None:
    """Blocks a step until the supervisor releases the task, which it does when the other steps have finished.

    A step inside another step may begin, because the outer step could not finish without it.
    """
    if not attempt.stop.is_draining or any(outer.operation.kind == "step" for outer in scope.path[:-1]):
        return
    if scope.race_operation and has_running_step(attempt, besides=scope):
        # The task cannot be released yet, and this branch must not lose its race because of the drain.
        return

    # `attempt.wait` is not used, so that a race keeps treating this branch as running code.
    attempt.replay.set_wait(scope, Wait(needs_new_worker=True))
    attempt.changed.notify()

    try:
        await attempt.until(scope, lambda: False)
    except asyncio.CancelledError:
        if not scope.is_aborted:
            # The handler's own timeout has expired. Recording the cancellation would skip a step that never got to run.
            attempt.end("shutdown")
        raise
