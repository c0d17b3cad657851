"""Reports a task that keeps raising `RetryLater`.

That error uses up no try, and its delay extends the default deadline. If its cause is permanent, such as an
exhausted quota, nothing ends the task.
"""

from .._shared import warnings
from .._shared.values import timestamp_ms
from .attempt import Attempt

# The default deadline would have ended the task after this long.
_STALLED_MS = 7 * 86_400_000
# A task with fewer attempts may be old only because its start was delayed.
_ATTEMPTS_MIN = 10


def warn_if_retrying_for_days(attempt: Attempt) -> None:
    """Call this when a step or the handler has raised `RetryLater`."""
    stalled_since = attempt.replay.now() - _STALLED_MS
    created_at = attempt.task.get("created_at")
    if attempt.number < _ATTEMPTS_MIN or not created_at or timestamp_ms(created_at) > stalled_since:
        return

    for record in attempt.replay.records.all():
        if record.get("status") == "completed" and record.get("ended_ms", 0) > stalled_since:
            return
    attempt.warn(warnings.retrying_for_days())
