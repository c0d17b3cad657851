"""Reports the calls that a handler has stopped waiting for, as it does with `asyncio.wait_for`.

Unlike `task.race`, that does not cancel the child, which goes on and is paid for.
"""

from .._replay.records import STARTED_PREFIX
from .._shared import warnings
from .attempt import Attempt


def warn_of_abandoned_calls(attempt: Attempt) -> None:
    """Call this when the handler has returned."""
    for record in attempt.replay.records.all():
        child_id = record.get("child")
        if not child_id or record["status"] != "waiting":
            continue
        # A map may be left early on purpose, and a child of `task.start` is meant to keep running.
        if "/map:" in record["key"] or record["key"].startswith(STARTED_PREFIX):
            continue
        if not attempt.outcomes.child(child_id):
            attempt.warn(warnings.child_left_running(record["name"]))
