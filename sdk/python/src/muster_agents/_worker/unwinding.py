"""Tracks interrupted handlers while they unwind, that is, until their `finally` blocks and threads have
finished.
"""

import asyncio
from collections.abc import Callable

from .._attempt.attempt import Attempt, log
from .._attempt.stopping import UNWIND_SECONDS
from .._shared.notifier import Notifier


def _subject_of(attempt: Attempt) -> str:
    return attempt.task.get("conversation_id") or attempt.task["id"]


class Unwinding:
    def __init__(self) -> None:
        # Notified whenever a slot has become free.
        self.changed = Notifier()
        self._following: dict[Attempt, asyncio.Task[None]] = {}

    def follow(self, attempt: Attempt, free_slot: Callable[[], None]) -> None:
        """Frees the slot of an attempt whose claim has ended, as soon as its handler has exited."""

        def finish() -> None:
            self._following.pop(attempt, None)
            free_slot()
            self.changed.notify()

        async def wait() -> None:
            if not await attempt.stop.unwound():
                message = (
                    "task %s: the handler is still running %d s after it was stopped. Check "
                    "task.stop_reason regularly in long-running code."
                )
                log.warning(message, attempt.task["id"], UNWIND_SECONDS)
            finish()

        if attempt.stop.was_interrupted:
            self._following[attempt] = asyncio.create_task(wait())
        else:
            finish()

    def precedes(self, attempt: Attempt) -> bool:
        """Returns whether `attempt` must wait for a handler that is still exiting.

        That is so if the two may share files, because they belong to one task or conversation, or if
        `attempt` is that handler's cleanup.
        """
        subject = _subject_of(attempt)
        ended = attempt.task.get("outcome", {}).get("task_id")
        return any(_subject_of(other) == subject or other.task["id"] == ended for other in self._following)

    async def finished(self) -> None:
        await self.changed.until(lambda: not self._following)
