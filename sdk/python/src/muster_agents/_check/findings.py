"""Examines a dry run of a task's replay, and reports what would go wrong and how to fix it.

attempt.py performs the dry run. It runs the new handler code against the task's stored step records, and
stops at each operation that would have to run or wait. The dry run makes the same checks as a worker,
so the code *diverges* only if a worker would stop the task, or if the handler raises an error.

This module does no I/O.
"""

from dataclasses import dataclass
from typing import Literal

from .._attempt import going_on
from .._replay.records import Record
from .._shared.errors import (
    Conflict,
    Fatal,
    NotFound,
    ReplayDiverged,
    Retry,
    RetryLater,
    StrictStop,
    Unauthorized,
    Unavailable,
    describe_error,
)
from .._shared.stops import is_mismatch, step_not_replayed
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


def judge(attempt: CheckAttempt, *, is_strict: bool) -> Finding:
    """Returns the finding for a dry run."""
    unreached = attempt.unreached
    if attempt.has_ended and not attempt.fatal_error:
        return RESUMED
    if error := attempt.fatal_error or attempt.error or _error_at_end(attempt):
        return _judge_error(attempt, error, unreached, is_strict)

    if unreached and not attempt.has_stopped:
        problem = f"The handler did not reach {_describe_record(unreached[0])} in time."
        advice = "Move slow work into a step, or increase the timeout of the check."
        return Finding("unchecked", "timeout", unreached[0]["name"], problem, advice)

    # A worker would run these steps now, and the records inside or behind them depend on their outcomes.
    steps = [scope for scope in attempt.stopped_scopes if has_function(scope)]
    if unchecked := [scope for scope in steps if unreached or attempt.replay.records.children_of(scope.key)]:
        outer = unchecked[0].path[1]
        name = outer.operation.label
        problem = (
            f"The check stopped at the {_describe_operation(outer.operation.kind, name)}. That operation would have "
            "to run, but the check only replays recorded results."
        )
        if outer.is_restored:
            return Finding("unchecked", "unfinished_step", name, problem, _MANUAL_REVIEW_ADVICE)
        return Finding("unchecked", "new_step", name, problem, f"Check again with `--added {name}`.")
    return OK


def _describe_operation(kind: str, name: str) -> str:
    """Describes an operation. A sleep has no name, and a question without an id is named after its kind."""
    if name in ("", kind):
        return kind or "map"
    return f"{kind or 'map'} {name!r}"


def _describe_record(record: Record) -> str:
    return f"the recorded {_describe_operation(record['kind'], record['name'])}"


def _judge_error(
    attempt: CheckAttempt, error: BaseException, unreached: list[Record], is_strict: bool
) -> Finding:
    if isinstance(error, ReplayDiverged | StrictStop):
        described = describe_error(error)
        outcome = "be held" if is_mismatch(error) and not is_strict else f"fail with {described['type']}"
        problem = f"The task would {outcome}: {error}"
        return Finding(
            "diverges", described["type"], described["details"].get("step"), problem, _NEW_VERSION_ADVICE
        )
    if isinstance(error, NotFound | Unauthorized | Conflict | Unavailable):
        return unreadable(error)

    step = unreached[0]["name"] if unreached else None
    location = f"before {_describe_record(unreached[0])}" if unreached else "after its recorded operations"
    outcome = _outcome_of_raising(attempt, error, is_strict)
    problem = f"The handler raises {type(error).__name__} {location}, so the task would {outcome}: {error}"
    # The new code is not always to blame. The task may be waiting for a retry because the old code raised the
    # same error at the same point.
    is_new = unreached or attempt.stopped_scopes or isinstance(error, Fatal)
    if is_new and not isinstance(error, Retry):
        return Finding("diverges", "raises", step, problem, _NEW_VERSION_ADVICE)
    return Finding("unchecked", "raises", step, problem, "Check whether the old code raises the same error.")


def _outcome_of_raising(attempt: CheckAttempt, error: BaseException, is_strict: bool) -> str:
    if isinstance(error, Fatal):
        return "fail"
    if isinstance(error, RetryLater):
        return "wait"
    is_held = not is_strict and attempt.replay.recorded_path_of(attempt.replay.root).skipped_effects()
    return f"use its tries and {'be held' if is_held else 'fail'}"


def _error_at_end(attempt: CheckAttempt) -> Exception | None:
    """Returns the error with which a worker would stop the task when it completes or parks the task."""
    replay = attempt.replay
    if not attempt.has_returned and any(map(has_function, attempt.stopped_scopes)):
        return None
    try:
        if attempt.has_returned:
            going_on.prepare_return(attempt, replay.root)
            going_on.check_end(attempt, replay.root)
        else:
            replay.check_waits()
    except (ReplayDiverged, StrictStop) as error:
        return error

    # A worker stops the task for a skipped step only after the wait, at the next new operation or at the end.
    skipped = replay.recorded_path_of(replay.root).skipped_effects()
    if skipped and attempt.has_stopped and not attempt.fatal_error:
        return step_not_replayed([record["name"] for record in skipped])
    return attempt.fatal_error
