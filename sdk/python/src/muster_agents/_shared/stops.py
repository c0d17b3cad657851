"""The errors with which an attempt stops its task before an effect would be repeated or skipped."""

from collections.abc import Sequence

from .documents import TaskError
from .errors import ReplayDiverged, StrictStop

_NAMES_MAX = 10
# The stops that other code may not have, so that the server holds the task.
_MISMATCH_CODES = ("child_input_changed", "step_not_replayed")


def is_mismatch(error: BaseException) -> bool:
    """Returns whether an error says that the handler's code does not match the task's records."""
    if isinstance(error, StrictStop):
        return error.details["warning"] in _MISMATCH_CODES
    return isinstance(error, ReplayDiverged)


def child_input_changed(target: str) -> StrictStop:
    return StrictStop(
        f"The replay passes a new input to '{target}', so that work would be done twice. Compute values that change, "
        "such as the time, in a step. If the code has changed, roll it back, or give the handler a new `version`.",
        "child_input_changed",
        target,
    )


def step_not_replayed(names: Sequence[str]) -> StrictStop:
    listed = ", ".join(f"'{name}'" for name in names[:_NAMES_MAX])
    return StrictStop(
        f"The replay did not reach the recorded operations {listed}, so their work would be repeated or missing. If "
        "you renamed a step, set `formerly` to its former name. For other changes, roll the code back, and deploy "
        "it as a new `version`. If the order of the steps can vary, give each an `id`.",
        "step_not_replayed",
        names[0],
    )


def step_after_failure(name: str, failed_step: str, cause: TaskError) -> StrictStop:
    stop = StrictStop(
        f"The step '{name}' ran after a failure and may have reversed earlier steps, which another try would not "
        "repeat. If the step reverses work, use `undo` or raise Fatal after it. If it only notifies, set its option "
        f"`reverses_nothing`. The failure was: {cause['message']}",
        "step_after_failure",
        failed_step,
    )
    stop.details["cause"] = cause
    return stop


def step_still_running(name: str) -> StrictStop:
    return StrictStop(
        f"The function of the step '{name}' is still running a minute after its try ended, so another try could "
        "double its effect. Give the step's requests a timeout, and pass them `task.idempotency_key()`.",
        "step_still_running",
        name,
    )


def race_uncertain(branch: str) -> StrictStop:
    return StrictStop(
        f"The branch '{branch}' may have awaited a wait that began outside its race, so the winner is uncertain. "
        "Start each wait inside the branch that needs its result.",
        "race_uncertain",
        branch,
    )


def output_not_replayed(name: str) -> StrictStop:
    return StrictStop(
        f"The step '{name}' streamed more output than its record can store, so the stream would lack that output. "
        "Retry the task from that step.",
        "output_not_replayed",
        name,
    )
