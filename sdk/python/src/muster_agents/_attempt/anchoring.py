"""Detects whether an operation starts at a point that every replay will reproduce.

An operation that starts within a few event loop iterations after another operation began or ended is assumed
to follow from that operation, and so to have a fixed start. An operation that starts later depends on
unrecorded work, such as a download, so its order may differ in a replay.
"""

import asyncio
from collections.abc import Callable

from .._shared.notifier import Notifier

# This many iterations are enough for a result to pass through a semaphore, `gather` and a new asyncio task.
_ANCHORED_ITERATIONS = 6


class Anchoring:
    """Stays open for a few event loop iterations after an operation has begun or ended."""

    def __init__(self, loop: asyncio.AbstractEventLoop, on_settled: Callable[[], None]) -> None:
        self._loop = loop
        self._on_settled = on_settled
        self._left = 0
        self._settled = Notifier()

    @property
    def is_anchored(self) -> bool:
        return self._left > 0

    def anchor(self) -> None:
        if not self._left:
            self._loop.call_soon(self._count)
        self._left = _ANCHORED_ITERATIONS

    async def settled(self) -> None:
        await self._settled.until(lambda: not self._left)

    def _count(self) -> None:
        self._left -= 1
        if self._left:
            self._loop.call_soon(self._count)
        else:
            self._settled.notify()
            self._on_settled()


def began_in_set_order() -> bool:
    """Returns whether `as_completed` runs the caller. It starts coroutines in an order that varies between
    runs.
    """
    callbacks = getattr(asyncio.current_task(), "_callbacks", None) or ()
    names = (getattr(callback, "__qualname__", "") for callback, _ in callbacks)
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)
