"""Wakes those who wait for a change."""

import asyncio
import time
from collections.abc import Callable


def _resolve(waiter: asyncio.Future[bool], was_notified: bool) -> None:
    if not waiter.done():
        waiter.set_result(was_notified)


class Notifier:
    """Unlike `asyncio.Condition` it needs no lock, so plain functions can notify."""

    def __init__(self) -> None:
        # How often it has notified.
        self.count = 0
        self._waiters: set[asyncio.Future[bool]] = set()

    def notify(self) -> None:
        self.count += 1
        while self._waiters:
            _resolve(self._waiters.pop(), True)

    async def wait(self, seconds: float | None = None) -> bool:
        """Returns False if the time ran out first."""
        loop = asyncio.get_running_loop()
        waiter: asyncio.Future[bool] = loop.create_future()
        self._waiters.add(waiter)
        timer = None if seconds is None else loop.call_later(seconds, _resolve, waiter, False)
        try:
            return await waiter
        finally:
            self._waiters.discard(waiter)
            if timer:
                timer.cancel()

    async def until(self, condition: Callable[[], object], seconds: float | None = None) -> None:
        """Gives up after so many seconds."""
        end = None if seconds is None else time.monotonic() + seconds
        while not condition() and await self.wait(end and end - time.monotonic()):
            pass
