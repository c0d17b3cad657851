"""Wakes the coroutines that wait for a change."""

import asyncio
import time
from collections.abc import Callable


def _resolve(waiter: asyncio.Future[bool], was_notified: bool) -> None:
    if not waiter.done():
        waiter.set_result(was_notified)


class Notifier:
    """Like `asyncio.Condition`, but without a lock, so that synchronous functions can notify."""

    def __init__(self) -> None:
        # The number of notifications so far.
        self.count = 0
        self._waiters: set[asyncio.Future[bool]] = set()

    def notify(self) -> None:
        self.count += 1
        while self._waiters:
            _resolve(self._waiters.pop(), True)

    async def wait(self, seconds: float | None = None) -> bool:
        """Waits for the next notification. Returns False if the timeout expires first."""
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
        """Waits until the condition holds after a notification, or until the timeout expires."""
        deadline = None if seconds is None else time.monotonic() + seconds
        while not condition():
            remaining = None if deadline is None else deadline - time.monotonic()
            if not await self.wait(remaining):
                return
