"""Reuses the event loops of test workers from one test to the next.

A module-level client such as `AsyncOpenAI` keeps connections that belong to one loop. If that loop were closed after
a test, the next test would fail with "Event loop is closed".
"""

import asyncio
import atexit
from collections.abc import Coroutine
from threading import Lock
from typing import Any

from .._shared.loops import adapt_to_gevent
from .._worker.process import run_in_loop

# Each lock is held while a worker uses its loop.
_loops: list[tuple[asyncio.AbstractEventLoop, Lock]] = []


def run_in_reused_loop(main: Coroutine[Any, Any, None]) -> None:
    """Uses the oldest free loop, so workers that start in the same order get the same loops in every test."""
    adapt_to_gevent()
    while not (free := next((entry for entry in _loops if entry[1].acquire(blocking=False)), None)):
        _loops.append((asyncio.new_event_loop(), Lock()))
    loop, lock = free
    try:
        run_in_loop(loop, main)
    finally:
        lock.release()


@atexit.register
def _close_free_loops() -> None:
    for loop, lock in _loops:
        if lock.acquire(blocking=False):
            loop.close()
