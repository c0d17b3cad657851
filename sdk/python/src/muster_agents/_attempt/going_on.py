"""The checks that run whenever the handler or a step goes on, or raises an error.

A scope (the handler or a step) *goes on* when it begins an operation, writes output or returns. Two things
must happen first.

If the scope has caught a failure, the failure must be stored, and its partial output must be discarded. Only
a new attempt can discard output, so the task is parked for a moment.

If the operation has no record, the replay must not have left the recorded path (_replay/recorded_path.py).
"""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from .._replay.failures import Blame
from .._replay.recorded_path import NEXT_RETURN, NEXT_WRITE, RecordedPath
from .._replay.records import state_of
from .._replay.scope import Scope, Wait
from .._replay.thrown import OmittedValueUsed
from .._shared import warnings
from .._shared.errors import ReplayDiverged, StrictStop, describe_error

if TYPE_CHECKING:
    from .attempt import Attempt

# A parallel branch may still reach the records that a new operation seems to skip. The operation is held until
# the replay has made no progress for this long. The longer time applies if the task would otherwise fail, and
# is known to have parallel branches.
_QUIET_SECONDS = 1
_QUIET_SECONDS_BEFORE_STOPPING = 10


async def before_operation(attempt: "Attempt", scope: Scope) -> None:
    """Stores the failures that the enclosing scope has caught, before the operation can have an effect."""
    parent = scope.path[-2]
    if _note_caught_failures(attempt, parent, scope.label_with_count):
        attempt.failure_commit = attempt.replay.save()
    if attempt.replay.outbox.stored_commits < attempt.failure_commit:
        await attempt.wait_until_stored(scope, attempt.failure_commit)
    if attempt.replay.has_partial_output(parent):
        await _await_new_attempt(attempt, scope)


async def before_write(attempt: "Attempt", scope: Scope) -> None:
    if scope.recorded_path:
        scope.recorded_path.go_on(NEXT_WRITE)
    if attempt.replay.has_partial_output(scope) and not scope.open_children:
        _note_caught_failures(attempt, scope, NEXT_WRITE)
        await _await_new_attempt(attempt, scope)


def prepare_return(attempt: "Attempt", scope: Scope) -> bool:
    """Returns whether the scope's result must be dropped, so that a new attempt can discard partial output."""
    if path := scope.recorded_path:
        path.go_on(NEXT_RETURN)
        if copy := path.owing_copy():
            attempt.fail_with(copy.divergence())
            return True

    has_partial_output = attempt.replay.has_partial_output(scope)
    _note_caught_failures(attempt, scope, NEXT_RETURN if has_partial_output else None)
    return has_partial_output


async def before_step_returns(attempt: "Attempt", scope: Scope) -> None:
    if prepare_return(attempt, scope):
        await _await_new_attempt(attempt, scope)


def divergence_behind(scope: Scope, error: BaseException) -> ReplayDiverged | None:
    """Returns the task's error if the copy of an error has made the scope raise where an earlier attempt went on."""
    if not scope.recorded_path or not (copy := scope.recorded_path.copy_that_caused(error)):
        return error if isinstance(error, OmittedValueUsed) else None
    divergence = copy.divergence()
    divergence.__cause__ = error
    return divergence


def before_next_try(attempt: "Attempt", blame: Blame, error: BaseException) -> None:
    """Warns if a step ran after the failure, because the step may have undone what the next try relies on.

    The step may also be harmless, such as a notification. Only a strict attempt therefore stops.
    This also warns if the failed step's function is still running.
    """
    # A failed child is not run again, so the next try takes the same path.
    repeated = [
        record for record in blame.failed if record["kind"] != "call" or "rejected" in state_of(record)
    ]
    attempt.unstopped_steps.warn_before_next_try(repeated)
    later = blame.later or blame.failed_later
    if not repeated or not later:
        return

    attempt.warn(warnings.step_after_failure(later[-1]["name"]))
    if isinstance(stop := attempt.fatal_error, StrictStop):
        stop.add_cause(describe_error(error), repeated[0]["name"])
        attempt.replay.failures.flag_cleanups(later)


async def check_new_operation(attempt: "Attempt", scope: Scope, key: str, kind: str, name: str) -> None:
    """Warns or stops if an operation that has no record shows that the replay has left the recorded path."""
    path = attempt.replay.recorded_path_of(scope.path[-2])

    def has_changed_input() -> bool:
        return scope.operation.target is not None and path.has_unmatched_child_like(key)

    def skips_effects() -> bool:
        if not attempt.is_strict:
            return False
        # A recorded operation of the same name may belong to a reordered loop. But a charge or a message that stays
        # unmatched fails the task later anyway, so stop before the duplicate.
        may_duplicate = bool(scope.matcher and scope.matcher.unmatched_effects())
        return (may_duplicate or not path.has_name(kind, name)) and bool(path.skipped_effects())

    if await _persists(attempt, scope, path, has_changed_input, stops=attempt.is_strict):
        path.excuse_children_like(key)
        attempt.warn(warnings.child_input_changed(str(scope.operation.target)))
        attempt.raise_if_ended(scope)
        await attempt.save(scope)
    elif await _persists(attempt, scope, path, lambda: path.owing_copy(kind, name), stops=True):
        if copy := path.owing_copy(kind, name):
            attempt.fail_with(copy.divergence())
    elif await _persists(attempt, scope, path, skips_effects, stops=True):
        attempt.warn(
            warnings.step_not_replayed([skipped["name"] for skipped in path.skipped_effects()], stops=True)
        )
    attempt.raise_if_ended(scope)


async def _persists(
    attempt: "Attempt", scope: Scope, path: RecordedPath, problem: Callable[[], object], *, stops: bool
) -> bool:
    """Returns whether a problem remains after the other branches have had time to reach their records."""
    if not problem():
        return False

    replay = attempt.replay
    is_parallel = path.has_overlapped or len(scope.path[-2].open_children) > 1
    quiet_seconds = _QUIET_SECONDS_BEFORE_STOPPING if stops and is_parallel else _QUIET_SECONDS
    progress = replay.progress
    deadline = time.monotonic() + quiet_seconds

    scope.is_held = True
    while problem() and (seconds := deadline - time.monotonic()) > 0:
        await attempt.changed.wait(seconds)
        attempt.raise_if_ended(scope)
        if replay.progress != progress:
            progress = replay.progress
            deadline = time.monotonic() + quiet_seconds
    scope.is_held = False
    return bool(problem())


def _note_caught_failures(attempt: "Attempt", scope: Scope, next: str | None) -> bool:
    """Records what the scope does after the failures that it has just caught. Returns whether there are any."""
    caught = scope.new_failures
    scope.new_failures = []
    records = attempt.replay.records
    for failed in caught:
        if next and failed.operation.kind in ("step", "race"):
            records.put(failed.key, {"state": {**state_of(records.get(failed.key)), "next": next}})
        if failed.has_permanent_text:
            attempt.warn(warnings.output_not_taken_back(failed.operation.label))
    return bool(caught)


async def _await_new_attempt(attempt: "Attempt", scope: Scope) -> None:
    """Ends the attempt without using a try. Running steps of other branches finish first."""
    if not scope.parent:
        attempt.park_for(1)
    wait = Wait(until=attempt.replay.now(), is_backoff=True, needs_new_attempt=True)
    await attempt.wait(scope, wait, lambda: False)
