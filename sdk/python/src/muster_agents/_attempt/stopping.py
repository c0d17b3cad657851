"""Interrupts an attempt's handler, records the reason, and detects when the handler's code has stopped
running.
"""

import asyncio
import math
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, TypeVar

from .._replay.scope import Scope
from .._shared.notifier import Notifier
from .._shared.threads import in_thread

T = TypeVar("T")

StopReason = Literal["parked", "cancelled", "timed_out", "deadline", "shutdown", "lost"]
"""The reason why a handler is being interrupted.

The value "lost" means that the task was taken from this worker, for example because the worker's claim expired. It is
used only if no more specific reason, such as "cancelled", applies.
"""

# How long the worker waits for the `finally` blocks of an interrupted handler. During the wait, the handler
# still counts towards the worker's concurrency limit, and the process does not exit.
UNWIND_SECONDS = 5
CLAIM_ENDED_CODES = ("claim_lost", "task_not_active")


def to_stop_reason(value: object) -> StopReason:
    """Converts the reason of a revoked claim, or the task status in an error response, into a `StopReason`."""
    if value == "cancelled":
        return "cancelled"
    # While a task is assigned to a worker, the server fails the task only if its deadline passes. The status
    # "failed" therefore becomes the reason "deadline".
    return "deadline" if value in ("deadline", "failed") else "lost"


class StopState:
    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.reason: StopReason | None = None
        self.ended = threading.Event()
        # Whether the worker is shutting down, so that no new step may begin.
        self.is_draining = False
        self.handler: asyncio.Task[Any] | None = None
        self.has_started = False
        self.was_interrupted = False
        # Whether the watchdog thread has given the task back to the server, because the event loop was
        # blocked.
        self.is_abandoned = False
        # The time at which the handler's timeout ends, on the clock of `time.monotonic()`.
        self.timeout_at = math.inf
        self._loop = loop
        self._has_raised = False
        # How many pieces of application code are still running: the handler, step functions, and their
        # threads.
        self._running_count = 0
        # How many of those pieces belong to each step.
        self.running_by_step: Counter[Scope] = Counter()
        self._exited = Notifier()

    def mark_ended(self, reason: StopReason | None) -> None:
        """Marks the attempt as ended. Any thread may call this, and only the first reason is kept."""
        if not self.ended.is_set():
            self.reason = reason
            self.ended.set()

    def interrupt(self) -> None:
        """Cancels the handler only once, since a second cancellation would cut its `finally` blocks short."""
        handler = self.handler
        if not handler or handler.done() or self.was_interrupted:
            return
        self.was_interrupted = True

        def cancel() -> None:
            if not self._has_raised:
                handler.cancel()

        if asyncio.current_task() is handler:
            # The handler itself has ended the attempt, so it is probably about to raise `CancelledError`.
            # Cancelling it now would interrupt it a second time. So postpone `cancel`, which does nothing if
            # the handler has raised by then.
            self._loop.call_soon(cancel)
        else:
            cancel()

    def interruption(self) -> asyncio.CancelledError:
        """Returns what an operation raises after the attempt has ended."""
        self._has_raised |= (
            asyncio._get_running_loop() is self._loop and asyncio.current_task() is self.handler
        )
        return asyncio.CancelledError()

    @property
    def has_running_steps(self) -> bool:
        return bool(self.running_by_step)

    def enter(self, step: Scope | None) -> None:
        """Counts a piece of code, which belongs to `step` or to the handler."""
        self._running_count += 1
        if step:
            self.running_by_step[step] += 1

    def leave(self, step: Scope | None) -> None:
        self._running_count -= 1
        if step:
            self.running_by_step[step] -= 1
            if not self.running_by_step[step]:
                del self.running_by_step[step]
        self._exited.notify()

    def enter_thread(self, step: Scope | None) -> Callable[[], None]:
        """Counts code that runs in another thread. That thread must call the returned function afterwards."""

        def leave_soon() -> None:
            # The loop is closed if the thread has outlived its worker.
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(self.leave, step)

        self.enter(step)
        return leave_soon

    async def in_thread(self, function: Callable[[], T], step: Scope | None) -> T:
        """Runs the application's code in a thread.

        The thread counts as running until the function returns, even if the caller is cancelled earlier.
        """
        try:
            return await in_thread(function, self.enter_thread(step))
        except asyncio.CancelledError:
            if step:
                step.was_interrupted_safely = True
            raise

    async def wait_until(self, has_exited: Callable[[], bool], seconds: float) -> bool:
        """Checks the condition whenever a piece of code exits. Returns False if it does not hold in time."""
        await self._exited.until(has_exited, seconds)
        return has_exited()

    async def wait_until_exited(self, seconds: float = UNWIND_SECONDS) -> bool:
        """Returns False if some of the application's code still runs after this long."""
        return await self.wait_until(lambda: not self._running_count, seconds)

    async def wait_for_steps(self, seconds: float) -> bool:
        """Returns False if the code of a step still runs after this long."""
        return await self.wait_until(lambda: not self.running_by_step, seconds)
