"""Continues a run's `timeout` in a replay, where pydantic-ai starts it again.

The time for which earlier attempts have worked is in the records of their steps. The time while the task was parked
does not count. Neither do the steps that a retry has inherited, so that a task which has timed out can be retried.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from .._attempt.attempt import Attempt

T = TypeVar("T")


class Timeout:
    def __init__(self, attempt: Attempt, seconds: float | None) -> None:
        self._attempt = attempt
        self._seconds = seconds
        # When each finished step began and ended, in milliseconds.
        self._periods: list[tuple[int, int]] = []
        # Ends the run as pydantic-ai's own timer does.
        self.expire: Callable[[], None] = lambda: None

    def count(self, key: str) -> None:
        """Adds the time of a finished step."""
        if self._seconds is None:
            return
        records = self._attempt.replay.records
        record = records.get(key)
        # A step with operations inside it may have waited for a person.
        if inner_records := records.children_of(key):
            for inner in inner_records:
                self.count(inner["key"])
        # A step that was tried again includes its pauses.
        elif record.get("kind") == "step" and record.get("attempt") and record.get("tries", 1) == 1:
            self._periods.append((record.get("started_ms", 0), record.get("ended_ms", 0)))

    async def limit(self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs a step's function for at most the time that is left."""
        if self._seconds is None:
            return await work()

        seconds_left = self._seconds - self._worked_ms() / 1000
        if seconds_left <= 0:
            self.expire()
            # The run cancels this step.
            await asyncio.Event().wait()

        timer = self._attempt.loop.call_later(seconds_left, self.expire)
        try:
            return await work()
        finally:
            timer.cancel()

    def _worked_ms(self) -> int:
        """Parallel steps overlap, and their common time counts once."""
        total_ms = 0
        counted_until_ms = 0
        for started_ms, ended_ms in sorted(self._periods):
            total_ms += max(0, ended_ms - max(started_ms, counted_until_ms))
            counted_until_ms = max(counted_until_ms, ended_ms)
        return total_ms
