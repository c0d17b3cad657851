"""The checks that run whenever the handler or a step goes on, or raises an error.

A scope (the handler or a step) *goes on* when it begins an operation, writes output or returns. Two things
must happen first.

If the scope has caught a failure, the failure must be stored, and its partial output must be discarded. Only
a new attempt can discard output or restart an outdated stream, so the task is parked for a moment.

If the operation has no record, the replay must not have left the recorded path (_replay/recorded_path.py).
"""

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from .._replay.failures import Blame
from .._replay.recorded_path import NEXT_RETURN, NEXT_WRITE, RecordedPath, belongs_to_one_try
from .._replay.records import Record, is_failed_child, state_of
from .._replay.scope import Scope, Wait
from .._replay.thrown import OmittedValueUsed
from .._shared import stops
from .._shared.errors import ReplayDiverged, describe_error

if TYPE_CHECKING:
    from .attempt import Attempt

# A parallel branch may still reach the records that a new operation seems to skip. The operation waits until the
# replay has made no progress for this long, and the task then stops. The longer time applies if the task is known
# to have parallel branches.
_QUIET_SECONDS = 1
_QUIET_SECONDS_IF_PARALLEL = 10


async def before_operation(attempt: "Attempt", scope: Scope) -> None:
    """Stores the failures that the enclosing scope has caught, before the operation can have an effect."""
    parent = scope.path[-2]
    if _note_caught_failures(attempt, parent, scope.label_with_count):
        attempt.failure_commit = attempt.replay.save()
    if attempt.replay.outbox.stored_commits < attempt.failure_commit:
        await attempt.wait_until_stored(scope, attempt.failure_commit)
    if attempt.replay.has_partial_output(parent):
        await _await_new_attempt(attempt, scope)


async def restart_outdated_stream(attempt: "Attempt", scope: Scope) -> None:
    """Ends the attempt if the stream is outdated, as soon as no step would have to run again for that."""
    replay = attempt.replay
    if replay.written.is_outdated and not replay.unrepeatable_steps and not attempt.is_check:
        await _await_new_attempt(attempt, scope)


async def before_question(attempt: "Attempt", scope: Scope) -> None:
    """Leaves a new question to a replay, if readers lack some of the output before the question."""
    replay = attempt.replay
    if replay.written.check_question(scope, replay.records.get(scope.key), replay.unrepeatable_steps):
        await restart_outdated_stream(attempt, scope)
        # The worker keeps the task for a step of another branch, and drops it once that step has ended.
        await attempt.wait(scope, Wait(), lambda: False)


async def before_write(attempt: "Attempt", scope: Scope) -> None:
    if scope.recorded_path:
        scope.recorded_path.go_on(NEXT_WRITE)
    if scope.open_children:
        return
    if attempt.replay.has_partial_output(scope):
        _note_caught_failures(attempt, scope, NEXT_WRITE)
        await _await_new_attempt(attempt, scope)
    if any(failed.has_permanent_text for failed in scope.new_failures):
        _note_caught_failures(attempt, scope, NEXT_WRITE)
        await restart_outdated_stream(attempt, scope)


def prepare_return(attempt: "Attempt", scope: Scope) -> bool:
    """Returns whether the scope's result must be dropped, so that a new attempt can discard partial output."""
    if path := scope.recorded_path:
        path.go_on(NEXT_RETURN)
        if copy := path.owing_copy():
            attempt.fail_with(copy.divergence())
            return True

    has_partial_output = attempt.replay.has_partial_output(scope)
    has_invalid_text = has_partial_output or any(failed.has_permanent_text for failed in scope.new_failures)
    _note_caught_failures(attempt, scope, NEXT_RETURN if has_invalid_text else None)
    return has_partial_output


def check_end(attempt: "Attempt", scope: Scope) -> None:
    """Call this when a scope has returned. The attempt ends if the scope has skipped recorded work."""
    replay = attempt.replay
    scope.check_effects()
    if skipped := replay.recorded_path_of(scope).skipped_effects():
        return attempt.fail_with(stops.step_not_replayed(_names(skipped)))
    replay.leave_skipped_records(scope)
    replay.written.settle_mark(scope)


async def before_step_returns(attempt: "Attempt", scope: Scope) -> None:
    if prepare_return(attempt, scope):
        await _await_new_attempt(attempt, scope)
    check_end(attempt, scope)
    attempt.raise_if_ended(scope)


def divergence_behind(scope: Scope, error: BaseException) -> ReplayDiverged | None:
    """Returns the task's error if the copy of an error has made the scope raise where an earlier attempt went on."""
    if not scope.recorded_path or not (copy := scope.recorded_path.copy_that_caused(error)):
        return error if isinstance(error, OmittedValueUsed) else None
    divergence = copy.divergence()
    divergence.__cause__ = error
    return divergence


def before_next_try(attempt: "Attempt", blame: Blame, error: BaseException) -> None:
    """Stops the task if a step ran after the failure, because it may have reversed what the next try relies on."""
    # A failed child is not run again, so the next try takes the same path.
    repeated = [record for record in blame.failed if not is_failed_child(record)]
    later = blame.later or blame.failed_later
    if repeated and later:
        attempt.replay.failures.flag_cleanups(later)
        cause = describe_error(error)
        attempt.fail_with(stops.step_after_failure(later[-1]["name"], repeated[0]["name"], cause))


async def check_new_operation(attempt: "Attempt", scope: Scope, key: str, kind: str, name: str) -> None:
    """Stops the task if an operation that has no record shows that the replay has left the recorded path."""
    parent = scope.path[-2]
    path = attempt.replay.recorded_path_of(parent)
    operation = scope.operation

    def may_come_first() -> bool:
        if belongs_to_one_try(key, parent.key) or (kind == "approval" and path.has_denial):
            return True
        has_id = kind == "step" and operation.matching != "step"
        return has_id and path.is_other_item(name, operation.digest)

    def mismatch() -> Exception | None:
        if operation.target is not None and path.has_unmatched_child_like(key):
            return stops.child_input_changed(operation.target)
        if copy := path.owing_copy(kind, name):
            return copy.divergence()
        if not may_come_first() and (skipped := path.skipped_effects()):
            return stops.step_not_replayed(_names(skipped))
        # A charge or a message that stays unmatched stops the task later anyway, so stop before the duplicate.
        if scope.matcher and (unmatched := scope.matcher.unmatched_effects()):
            return stops.step_not_replayed(_names(unmatched))
        return None

    await _await_match(attempt, scope, path, mismatch)
    parent.has_new_operation = True


async def check_rerun(attempt: "Attempt", scope: Scope, record: Record) -> None:
    """Stops the task if an operation is about to run again although other code may have replaced it."""
    path = attempt.replay.recorded_path_of(scope.path[-2])

    def mismatch() -> Exception | None:
        replacements = path.effects_in_place_of(record)
        return stops.step_not_replayed(_names(replacements)) if replacements else None

    await _await_match(attempt, scope, path, mismatch)


def _names(records: list[Record]) -> list[str]:
    return [record["name"] for record in records]


async def _await_match(
    attempt: "Attempt", scope: Scope, path: RecordedPath, mismatch: Callable[[], Exception | None]
) -> None:
    """Gives the other branches time to reach their records, and stops the task if the mismatch remains."""
    if not mismatch():
        return

    replay = attempt.replay
    is_parallel = path.has_overlapped or len(scope.path[-2].open_children) > 1 or scope.is_in_branch
    quiet_seconds = _QUIET_SECONDS_IF_PARALLEL if is_parallel else _QUIET_SECONDS
    progress = replay.progress
    deadline = time.monotonic() + quiet_seconds

    scope.is_held = True
    while mismatch() and (seconds := deadline - time.monotonic()) > 0:
        await attempt.changed.wait(seconds)
        attempt.raise_if_ended(scope)
        if replay.progress != progress:
            progress = replay.progress
            deadline = time.monotonic() + quiet_seconds
    scope.is_held = False
    if error := mismatch():
        attempt.fail_with(error)
    attempt.raise_if_ended(scope)


def _note_caught_failures(attempt: "Attempt", scope: Scope, next: str | None) -> bool:
    """Records what the scope does after the failures that it has just caught. Returns whether there are any."""
    caught = scope.new_failures
    scope.new_failures = []
    records = attempt.replay.records
    for failed in caught:
        # Code that has yet to reach recorded work may not match, and a rollback must not have to follow its path.
        is_binding = not attempt.replay.recorded_path_of(scope).skipped_effects()
        if next and is_binding and failed.operation.kind in ("step", "race"):
            records.put(failed.key, {"state": {**state_of(records.get(failed.key)), "next": next}})
        if failed.has_permanent_text:
            attempt.replay.written.mark_outdated()
    return bool(caught)


async def _await_new_attempt(attempt: "Attempt", scope: Scope) -> None:
    """Ends the attempt without using a try. Running steps of other branches finish first.

    This returns if the worker keeps the task, instead of dropping the handler.
    """
    if not scope.parent:
        attempt.park_for(1)
    thawed = attempt.keeping.thawed
    wait = Wait(until=attempt.replay.now(), is_backoff=True, needs_new_attempt=True)
    await attempt.wait(scope, wait, thawed.done)
