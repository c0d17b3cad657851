"""Keeps a step's next try from overlapping with a function that could not be stopped.

A thread cannot be interrupted, and the function of a step with an undo is allowed to finish.
"""

from collections.abc import Callable

from .._replay.records import state_of
from .._replay.scope import Scope
from .._shared import stops
from .attempt import Attempt

_RETURN_SECONDS = 60


async def await_earlier_try(attempt: Attempt, step: Scope) -> None:
    """Call this before a step's own next try."""
    await _await_functions(attempt, lambda scope: step in scope.path)


async def await_failed_steps(attempt: Attempt) -> None:
    """Call this before the task gets another try, in which its failed and cancelled steps run again."""

    def runs_again(scope: Scope) -> bool:
        records = (attempt.replay.records.get(outer.key) for outer in scope.path[1:])
        return any(
            record.get("status") == "failed" or "cancelled_after" in state_of(record) for record in records
        )

    await _await_functions(attempt, runs_again)


async def _await_functions(attempt: Attempt, runs_again: Callable[[Scope], bool]) -> None:
    """Stops the task if such a step does not return in time, unless its idempotency key makes an overlap safe."""

    def running() -> list[Scope]:
        return list(filter(runs_again, attempt.stop.running_by_step))

    await attempt.stop.wait_until(lambda: not running(), _RETURN_SECONDS)
    for scope in running():
        if not scope.has_taken_key:
            attempt.fail_with(stops.step_still_running(scope.operation.label))
