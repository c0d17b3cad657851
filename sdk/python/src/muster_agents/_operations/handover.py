"""Keeps a draining worker from starting a step that its exit might cut short."""

import asyncio

from .._attempt.attempt import Attempt
from .._replay.scope import Scope, Wait


def is_handing_over(attempt: Attempt) -> bool:
    """Whether a step is being left to another worker."""
    return attempt.stop.is_draining and any(wait.needs_new_worker for wait in attempt.replay.waits)


def has_running_step(attempt: Attempt, besides: Scope | None = None) -> bool:
    scopes = (place.scope for place in attempt.running_steps)
    return any(scope is not besides and scope.is_open and scope.operation.kind == "step" for scope in scopes)


async def hold_if_draining(attempt: Attempt, scope: Scope) -> None:
    """Holds a step until the supervisor releases the task, which it does when the other steps have finished.

    A step inside another step may begin, since the outer one could not finish without it.
    """
    if not attempt.stop.is_draining or any(outer.operation.kind == "step" for outer in scope.path[:-1]):
        return
    if scope.contender and has_running_step(attempt, besides=scope):
        # The task cannot be released yet, and this branch must not lose its race because of the drain.
        return
    # Unlike `attempt.wait`, this lets a race go on treating the branch as running code.
    attempt.replay.set_wait(scope, Wait(needs_new_worker=True))
    attempt.changed.notify()
    try:
        await attempt.until(scope, lambda: False)
    except asyncio.CancelledError:
        if not scope.is_aborted:
            # The handler's own timeout has expired. Recording that would skip a step that never had its time.
            attempt.end("shutdown")
        raise
