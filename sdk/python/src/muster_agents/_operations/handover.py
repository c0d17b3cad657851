"""Hands tasks over to another worker while this worker is *draining* (shutting down).

A draining worker starts no new steps, because its exit might interrupt them. Instead, each new step blocks.
Once the running steps have finished, the attempt's supervisor loop gives the task back to the server. Another
worker then replays the handler and runs the blocked steps.
"""

import asyncio

from .._attempt.attempt import Attempt
from .._replay.records import RecordState
from .._replay.scope import Scope, Wait


def is_handing_over(attempt: Attempt) -> bool:
    """Returns whether a step is waiting to be run by another worker."""
    return attempt.stop.is_draining and any(wait.needs_new_worker for wait in attempt.replay.waits)


def has_running_step(attempt: Attempt, besides: Scope | None = None) -> bool:
    scopes = (context.scope for context in attempt.running_steps)
    return any(scope is not besides and scope.is_open and scope.operation.kind == "step" for scope in scopes)


async def block_if_draining(attempt: Attempt, scope: Scope) -> None:
    """If the worker is draining, blocks a step until the task is released to another worker.

    The supervisor releases the task once the running steps have finished. A step inside another step is not
    blocked, because the outer step could not finish without it.
    """
    if not attempt.stop.is_draining or any(outer.operation.kind == "step" for outer in scope.path[:-1]):
        return
    if scope.race_operation and has_running_step(attempt, besides=scope):
        # The task cannot be handed over until the other running step finishes. Let this step run in the
        # meantime, because blocking it could make its branch lose the race.
        return

    # Register the wait without calling `attempt.wait`. In a race, that method would mark this branch as
    # waiting, which allows the other branches to continue first. This branch could then lose only because of
    # the shutdown.
    attempt.replay.set_wait(scope, Wait(needs_new_worker=True))
    attempt.changed.notify()

    try:
        # The condition is never true, so this waits until the attempt ends.
        await attempt.until(scope, lambda: False)
    except asyncio.CancelledError:
        if not scope.is_aborted:
            # The handler's own timeout has cancelled the step. End the attempt before the cancellation is
            # recorded, so that the next worker still runs the step.
            attempt.end("shutdown")
        raise


def stop_race_clocks(attempt: Attempt) -> None:
    """Records when each unfinished step of a race began, so that the time until the next worker does not count."""
    replay = attempt.replay
    for race_operation, scope in list(replay.scopes_in_races.items()):
        is_backing_off = scope.wait is not None and scope.wait.is_backoff
        if (
            scope.operation.kind == "step"
            and scope.order is None
            and not scope.is_held
            and not is_backing_off
        ):
            state: RecordState = {"at": race_operation.clock.position.time}
            replay.record(scope, {"status": "running", "state": state})
