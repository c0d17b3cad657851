"""Tells the developer, in the worker's log, when code that cleans up cannot do its work."""

from weakref import WeakSet

from .._attempt.attempt import Attempt, log

_attempts_with_late_step: WeakSet[Attempt] = WeakSet()


def log_if_step_is_too_late(attempt: Attempt, name: str) -> None:
    """Call this when the application asks for a step. A task that has ended cannot store a warning."""
    if attempt.stop.reason not in ("cancelled", "deadline") or attempt in _attempts_with_late_step:
        return
    # A nested step only continues the work of the step around it.
    if attempt.current_step():
        return

    _attempts_with_late_step.add(attempt)
    log.warning(
        "task %s: The step '%s' does not run, because the task was cancelled or has missed its deadline. If the "
        "step reverses earlier work, replace it with an `undo` or with `task.defer`.",
        attempt.task["id"],
        name,
    )


def log_if_cleanup_has_moved(attempt: Attempt) -> None:
    """Call this for a sticky handler. Its workers may share a disk, so the task gets no warning."""
    if attempt.has_moved and attempt.task.get("outcome"):
        log.warning(
            "task %s: This sticky cleanup has moved to another worker, so it cannot remove files from the "
            "previous worker's disk.",
            attempt.task["id"],
        )
