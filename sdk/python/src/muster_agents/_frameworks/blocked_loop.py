"""Reaches the server from a thread for which the worker's event loop may be waiting."""

import asyncio
from collections.abc import Awaitable, Callable

from .._attempt.attempt import Attempt
from .._shared.threads import in_thread, start_thread


def block_beside_loop(attempt: Attempt, work: Callable[[], Awaitable[None]]) -> None:
    """Runs `work` in an event loop of its own, and blocks until it has finished."""
    start_thread(lambda: asyncio.run(_then_disconnect(attempt, work))).result()


async def run_beside_loop(attempt: Attempt, work: Callable[[], Awaitable[None]]) -> None:
    await in_thread(lambda: asyncio.run(_then_disconnect(attempt, work)))


async def _then_disconnect(attempt: Attempt, work: Callable[[], Awaitable[None]]) -> None:
    try:
        await work()
    finally:
        await attempt.api.close()
