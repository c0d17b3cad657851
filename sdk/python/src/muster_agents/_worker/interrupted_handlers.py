"""Tracks interrupted handlers until their `finally` blocks and threads have finished.

Until then, such a handler still uses one of the worker's *slots*, which limit how many tasks the worker runs
at once.
"""

import asyncio
from collections.abc import Callable

from .._attempt.attempt import Attempt, log
from .._attempt.stopping import UNWIND_SECONDS
from .._shared.notifier import Notifier


def _conversation_or_task_id(attempt: Attempt) -> str:
    return attempt.task.get("conversation_id") or attempt.task["id"]


class UnwindingHandlers:
    def __init__(self) -> None:
        # Notified whenever a slot has become free.
        self.changed = Notifier()
        self._waiters: dict[Attempt, asyncio.Task[None]] = {}
        self._stop_reports: set[asyncio.Task[None]] = set()

    def track(self, attempt: Attempt, free_slot: Callable[[], None]) -> None:
        """Takes an attempt that has ended, and frees its slot as soon as its handler has exited."""

        def finish() -> None:
            self._waiters.pop(attempt, None)
            free_slot()
            self.changed.notify()

        async def wait() -> None:
            if not await attempt.stop.wait_until_exited():
                message = (
                    "task %s: the handler is still running %d s after it was stopped. Check "
                    "task.stop_reason regularly in long-running code."
                )
                log.warning(message, attempt.task["id"], UNWIND_SECONDS)
            finish()

        if attempt.stop_reports.is_due:
            report = asyncio.create_task(attempt.stop_reports.report())
            self._stop_reports.add(report)
            report.add_done_callback(self._stop_reports.discard)

        if attempt.stop.was_interrupted:
            self._waiters[attempt] = asyncio.create_task(wait())
        else:
            finish()

    def blocks(self, attempt: Attempt) -> bool:
        """Returns whether the new `attempt` must wait for an interrupted handler that is still exiting.

        The attempt waits for a handler of the same task or conversation, because the two may use the same
        files. A cleanup task also waits for the handler that registered it with `task.defer`.
        """
        owner_id = _conversation_or_task_id(attempt)
        cleaned_task_id = attempt.task.get("outcome", {}).get("task_id")
        return any(
            _conversation_or_task_id(other) == owner_id or other.task["id"] == cleaned_task_id
            for other in self._waiters
        )

    async def finished(self) -> None:
        if self._stop_reports:
            await asyncio.wait(self._stop_reports, timeout=UNWIND_SECONDS)
        await self.changed.until(lambda: not self._waiters)
