"""Wraps handlers and steps in the application's middleware."""

from __future__ import annotations

import functools
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Literal

from .._shared.errors import error_for_system_exit

if TYPE_CHECKING:
    from .task import Task


class Call:
    """Describes the handler or step that a middleware is about to run."""

    def __init__(self, kind: Literal["handler", "step"], name: str, task: Task) -> None:
        """:meta private:"""
        self.kind: Literal["handler", "step"] = kind
        self.name: str = name
        """The capability name for a handler, or the step name for a step."""
        self.task: Task = task


Middleware = Callable[[Call, Callable[[], Awaitable[Any]]], Awaitable[Any]]
"""An async function of a `Call` and `next`. It awaits `next()`, and returns that result."""


async def through_middleware(call: Call, work: Callable[[], Awaitable[Any]]) -> Any:
    attempt = call.task._attempt
    result = None

    async def innermost() -> Any:
        nonlocal result
        # The middleware may just have awaited something. Normally, an operation that begins after an
        # unrelated `await` is assumed to start in an unpredictable order, which changes how a replay matches
        # it to its record. Middleware must not have that effect, so reopen the window in which starts count
        # as predictable. See _attempt/start_order.py.
        attempt.fixed_start_window.open()
        try:
            result = await work()
        except SystemExit as error:
            raise error_for_system_exit(error) from error
        return result

    outermost: Callable[[], Awaitable[Any]] = innermost
    for middleware in reversed(attempt.middleware):
        outermost = functools.partial(middleware, call, outermost)
    returned = await outermost()
    # If a middleware forgets its `return`, use the wrapped code's result instead of None.
    return result if returned is None else returned
