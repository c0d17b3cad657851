"""Detects whether an operation starts at a point that every replay will reproduce.

An operation is said to have a *fixed start* if it starts right after another operation began or ended, which
means within a few event loop iterations. If an operation starts later than that, the handler must have waited
for unrecorded work, such as a download. That work may take a different time in a replay, so the operations
may start in a different order.
"""

import asyncio
from collections.abc import Callable

from .._shared.notifier import Notifier

# This many iterations are enough for a result to pass through a semaphore, `gather` and a new asyncio task.
_WINDOW_ITERATIONS = 6


class FixedStartWindow:
    """Stays open for a few event loop iterations after an operation has begun or ended."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_closed: Callable[[], None]) -> None:
        self._loop = loop
        self._on_closed = on_closed
        self._iterations_left = 0
        self._closed = Notifier()

    @property
    def is_open(self) -> bool:
        return self._iterations_left > 0

    def open(self) -> None:
        if not self._iterations_left:
            self._loop.call_soon(self._count_iteration)
        self._iterations_left = _WINDOW_ITERATIONS

    async def wait_closed(self) -> None:
        await self._closed.until(lambda: not self._iterations_left)

    def _count_iteration(self) -> None:
        self._iterations_left -= 1
        if self._iterations_left:
            self._loop.call_soon(self._count_iteration)
        else:
            self._closed.notify()
            self._on_closed()


def is_started_by_as_completed() -> bool:
    """Returns whether the caller was started by `asyncio.as_completed`.

    That function starts its coroutines in an order that varies between runs.
    """
    callbacks = getattr(asyncio.current_task(), "_callbacks", None) or ()
    names = (getattr(callback, "__qualname__", "") for callback, _ in callbacks)
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)
