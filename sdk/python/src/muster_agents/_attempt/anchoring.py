"""Tells whether an operation begins at a point that a replay will have too, by the event loop's iterations."""

import asyncio
from collections.abc import Callable

from .._shared.notifier import Notifier

# Enough for a result to pass a semaphore, `gather` and a new task on its way to the next operation.
_ANCHORED_ITERATIONS = 6


class Anchoring:
    """What begins within a few iterations after an operation has begun or ended follows from it: it is *anchored*."""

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
    """Whether `as_completed` has the caller's task. It starts its coroutines in the order of their addresses."""
    callbacks = getattr(asyncio.current_task(), "_callbacks", None) or ()
    names = (getattr(callback, "__qualname__", "") for callback, _ in callbacks)
    return any(name.startswith(("as_completed.", "_AsCompletedIterator.")) for name in names)
