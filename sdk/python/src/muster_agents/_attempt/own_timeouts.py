"""Finds an `asyncio.wait_for` or `asyncio.timeout` that parking a task defeats.

Such a timer exists only in the worker's memory, so it cannot wake a parked task, and a replay starts it again.
asyncio has no public list of timers. If its private attributes are missing, this module finds nothing.
"""

import asyncio
import math
from collections.abc import Iterator

from .._shared.errors import Fatal, library_fatal
from .attempt import Attempt

_WAIT_FOR_CODE = asyncio.tasks.wait_for.__code__
# Python 3.10 does not have this class.
_TIMEOUT_CLASS = getattr(asyncio, "Timeout", ())


def own_timeout_ms(attempt: Attempt) -> float:
    """Returns the shortest timeout around one of the attempt's waits, or infinity."""
    # A connection's background task may also have a timeout, but that one does not enclose a wait.
    tasks = attempt.waiting_tasks()
    timeouts = [*_seconds_of_wait_for(tasks), *_seconds_of_timeout_blocks(attempt.loop, tasks)]
    return min(timeouts, default=math.inf) * 1000


def timeout_defeated() -> Fatal:
    return library_fatal(
        "the handler has put an asyncio timeout around a wait, but that timeout cannot wake a parked task. "
        "To limit a wait, pass it and a `task.sleep` to `task.race`"
    )


def _seconds_of_wait_for(tasks: set[object]) -> Iterator[float]:
    for task in tasks:
        coroutine: object = task.get_coro() if isinstance(task, asyncio.Task) else None
        while frame := getattr(coroutine, "cr_frame", None):
            if frame.f_code is _WAIT_FOR_CODE and (seconds := frame.f_locals.get("timeout")):
                yield seconds
            coroutine = getattr(coroutine, "cr_await", None)


def _seconds_of_timeout_blocks(loop: asyncio.AbstractEventLoop, tasks: set[object]) -> Iterator[float]:
    for timer in getattr(loop, "_scheduled", ()):
        block = getattr(getattr(timer, "_callback", None), "__self__", None)
        if isinstance(block, _TIMEOUT_CLASS) and getattr(block, "_task", block) in tasks:
            yield timer.when() - loop.time()
