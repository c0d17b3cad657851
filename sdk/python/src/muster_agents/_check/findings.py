"""Examines a dry run of a task's replay, and reports what would go wrong and how to fix it.

attempt.py performs the dry run. It runs the new handler code against the task's stored step records, and
stops at each operation that would have to run or wait. This module then looks for signs that the code no
longer matches the records (that it *diverges*). For example, the handler may raise an error, never reach one
of the records, or write different text.

This module does no I/O.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

from .._messages.history import text_of
from .._old_records.checkpoint import is_from_checkpoint
from .._replay.records import ROOT_KEY, Record, state_of
from .._shared.errors import (
    Conflict,
    Fatal,
    NotFound,
    ReplayDiverged,
    Retry,
    StrictStop,
    Unauthorized,
    Unavailable,
)
from .._shared.parts import Part
from .attempt import CheckAttempt, has_function

# The conclusion about one task. "unchecked" means that the check was incomplete. "unserved" means that the
# new code has no handler for the task. "resumed" means that the task woke up during the check.
Verdict = Literal["ok", "diverges", "unchecked", "unserved", "resumed"]

_NEW_VERSION_ADVICE = (
    "Undo the change, or declare a new version and keep old workers until these tasks have ended."
)
_MANUAL_REVIEW_ADVICE = "Part of the handler was not checked. Review your changes to that part by hand."


@dataclass(frozen=True)
class Finding:
    verdict: Verdict
    reason: str | None = None
    step: str | None = None
    """The name of the operation that the finding is about."""
    problem: str | None = None
    advice: str | None = None


OK = Finding("ok")
RESUMED = Finding(
    "resumed",
    "resumed",
    None,
    "The task resumed during the check, so it could not be checked.",
    "Run the check again.",
)


def unserved(capability: str, version: int | None, has_capability: bool) -> Finding:
    what = f"version {version} of {capability!r}" if has_capability else f"the capability {capability!r}"
    advice = "Keep an old worker until these tasks have ended"
    advice += f", or add {version} to `continues` and check again." if has_capability else "."
    reason = "version" if has_capability else "capability"
    return Finding("unserved", reason, None, f"The new code does not serve {what}.", advice)


def unreadable(error: BaseException) -> Finding:
    advice = "Run the check again with the agent key of the worker that parked the task."
    return Finding("unchecked", "unreadable", None, f"A request failed: {error}", advice)


def judge(attempt: CheckAttempt, streamed: list[Part]) -> Finding:
    """Returns the finding for a dry run. `streamed` is the output that the real task has already stored in
    its stream.
    """
    unreached = attempt.unreached
    if attempt.has_ended and not attempt.fatal_error:
        return RESUMED
    if error := attempt.fatal_error or attempt.error:
        return _judge_error(attempt, error, unreached)

    if unreached and not attempt.has_stopped:
        problem = f"The handler did not reach {_describe_record(unreached[0])} in time."
        advice = "Move slow work into a step, or increase the timeout of the check."
        return Finding("unchecked", "timeout", unreached[0]["name"], problem, advice)

    steps = [scope for scope in attempt.stopped_scopes if has_function(scope) and scope.is_restored]
    failed = [
        scope for scope in steps if attempt.stored_records[scope.key]["status"] not in ("running", "waiting")
    ]
    # Find the records that the new code has skipped. The dry run stops at a failed step, so it cannot reach
    # the records that began after that step. Those records do not count as skipped.
    skipped = [
        record for record in unreached if all(record.get("began", 0) < scope.began for scope in failed)
    ]
    if skipped:
        return _judge_skipped(attempt, skipped[0])

    if error := _error_at_end(attempt):
        return _judge_error(attempt, error, unreached)
    if not _has_same_text(attempt, text_of(streamed)):
        problem = (
            "The handler writes text that differs from the text already streamed. Clients would receive a mix "
            "of the old text and the new text."
        )
        advice = (
            "If the text varies from run to run, generate it inside a step. Otherwise, your code has "
            f"changed. {_NEW_VERSION_ADVICE}"
        )
        return Finding("diverges", "output_differs", None, problem, advice)

    unfinished = (
        failed if unreached else [scope for scope in steps if attempt.replay.records.children_of(scope.key)]
    )
    if unfinished:
        outer = unfinished[0].path[1].operation
        problem = (
            f"The check stopped at the {_describe_operation(outer.kind, outer.label)}. That operation would have to "
            "run again, but the check only replays recorded results."
        )
        return Finding("unchecked", "unfinished_step", outer.label, problem, _MANUAL_REVIEW_ADVICE)
    return OK


def _describe_operation(kind: str, name: str) -> str:
    """Describes an operation. A sleep has no name, and a question without an id is named after its kind."""
    if name in ("", kind):
        return kind or "map"
    return f"{kind or 'map'} {name!r}"


def _describe_record(record: Record) -> str:
    return f"the recorded {_describe_operation(record['kind'], record['name'])}"


def _judge_error(attempt: CheckAttempt, error: BaseException, unreached: list[Record]) -> Finding:
    if isinstance(error, ReplayDiverged):
        problem = f"The task would fail with replay_diverged: {error}."
        step = attempt.diverged_operation.label if attempt.diverged_operation else None
        return Finding("diverges", "replay_diverged", step, problem, _NEW_VERSION_ADVICE)
    if isinstance(error, StrictStop):
        step = attempt.diverged_operation.label if attempt.diverged_operation else None
        problem = f"The task would fail with strict_stop: {error}"
        return Finding("diverges", "strict_stop", step, problem, _NEW_VERSION_ADVICE)
    if isinstance(error, NotFound | Unauthorized | Conflict | Unavailable):
        return unreadable(error)

    step = unreached[0]["name"] if unreached else None
    location = f"before {_describe_record(unreached[0])}" if unreached else "after its recorded operations"
    problem = f"The handler raises {type(error).__name__} {location}: {error}"
    # The new code is not always to blame. The task may be waiting for a retry because the old code raised the
    # same error at the same point.
    is_new = unreached or attempt.stopped_scopes or isinstance(error, Fatal)
    if is_new and not isinstance(error, Retry):
        return Finding("diverges", "raises", step, problem, _NEW_VERSION_ADVICE)
    return Finding("unchecked", "raises", step, problem, "Check whether the old code raises the same error.")


def _judge_skipped(attempt: CheckAttempt, record: Record) -> Finding:
    """Returns the finding for a record that the replay has skipped."""
    recorded = _describe_record(record)
    step = record["name"]
    if attempt.has_returned:
        return Finding(
            "diverges", "ends_early", step, f"The handler ends before {recorded}.", _NEW_VERSION_ADVICE
        )

    new_scope = next(
        (outer for scope in attempt.stopped_scopes for outer in scope.path[1:] if not outer.is_restored), None
    )
    if not new_scope:
        return Finding("diverges", "left_behind", step, f"The handler skips {recorded}.", _NEW_VERSION_ADVICE)
    kind = new_scope.operation.kind
    name = new_scope.operation.label
    problem = f"The handler reaches a new {_describe_operation(kind, name)} before {recorded}"
    if kind == "step":
        advice = (
            "If you renamed the step, set `formerly` to its former name so that it does not run again. If "
            f"you added the step, check again with `--added {name}`."
        )
        return Finding("diverges", "new_step", step, f"{problem}.", advice)
    if _error_at_end(attempt):
        problem += ", and would fail with replay_diverged."
        return Finding("diverges", "replay_diverged", step, problem, _NEW_VERSION_ADVICE)

    return Finding(
        "diverges",
        "left_behind",
        step,
        f"{problem}, so the recorded operation may run again.",
        _NEW_VERSION_ADVICE,
    )


def _error_at_end(attempt: CheckAttempt) -> ReplayDiverged | None:
    """Returns the error that a real worker would raise when it completes or parks the task, or None.

    If the dry run stopped at a step, a real worker would run that step next. It would not complete or park
    the task yet, so the result is None.
    """
    try:
        if attempt.has_returned:
            attempt.replay.check_output(attempt.replay.root)
        elif not any(map(has_function, attempt.stopped_scopes)):
            attempt.replay.check_waits()
    except ReplayDiverged as error:
        return error
    return None


def _has_same_text(attempt: CheckAttempt, streamed: str) -> bool:
    """Returns whether the text that the replay wrote matches the text that is already in the stream.

    Each piece of text that the handler wrote outside its steps must appear in the stream, in the same order.
    The remaining text in the stream must have the same length as the text in the step records.
    """
    offset = 0
    # Parts with an id are skipped, because the stream merges them into the first part with that id.
    for piece in (text_of([part]) for part in attempt.dropped_parts if "id" not in part):
        if (found := streamed.find(piece, offset)) < 0:
            return False
        offset = found + len(piece)
    if not _have_all_output(attempt.stored_records.values()):
        return True
    records = [
        attempt.stored_records.get(record["key"], {})
        for record in attempt.replay.records.children_of(ROOT_KEY)
    ]
    # A record has `marks` once its output is permanently in the stream.
    step_parts = [part for record in records if "marks" in record for part in record.get("output", [])]
    return len(text_of([*attempt.dropped_parts, *step_parts])) == len(streamed)


def _have_all_output(records: Iterable[Record]) -> bool:
    """Returns whether the records contain everything that their operations streamed.

    Some operations stream output that no record contains. This happens if a step or call is unfinished, if a
    step was retried, if a branch lost a race, or if a step's record comes from a checkpoint.
    """

    def has_all_output(record: Record) -> bool:
        if record["kind"] == "call":
            return not (state_of(record).get("relayed") or state_of(record).get("output_omitted"))
        if record["kind"] != "step":
            return record["kind"] not in ("handler", "race")
        is_complete = not is_from_checkpoint(record) and not state_of(record).get("output_omitted")
        return is_complete and record["status"] == "completed" and record.get("tries") == 1

    return all(map(has_all_output, records))
