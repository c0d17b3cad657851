"""Tells the trackers when the handler's own code runs beside an agent.

A call's code may run in a thread or in other asyncio tasks, where a tracker cannot watch it. The handler's
edits would then pass for the call's, and a replay would make them twice. So the trackers also look for edits
before and after each piece of the handler's code.

asyncio has no hook for that. But a task schedules each piece of its code with the loop's `call_soon`, which
this module wraps. The wrapper leaves all callbacks alone, except those of an attempt that is running an agent.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar
from typing import Any, Protocol
from weakref import WeakKeyDictionary, WeakSet

from ..._attempt.attempt import Attempt, current_context
from .members import Inspector
from .variables import module_of, paused_frames


class Watcher(Protocol):
    @property
    def inspector(self) -> Inspector: ...

    def before_handler_code(self) -> None: ...

    def after_handler_code(self) -> None: ...


# Each attempt has one entry for each agent that is running.
_watchers: WeakKeyDictionary[Attempt, list[Watcher]] = WeakKeyDictionary()
_wrapped_loops: WeakSet[asyncio.AbstractEventLoop] = WeakSet()
_is_in_agent: ContextVar[bool] = ContextVar("muster_is_in_agent", default=False)


@contextmanager
def watching_handler(attempt: Attempt, watcher: Watcher) -> Iterator[None]:
    """Put this around an agent's run. All code of the attempt outside such a block is the handler's."""
    _wrap_call_soon(attempt.loop)
    watchers = _watchers.setdefault(attempt, [])

    _after_piece(watchers)
    watchers.append(watcher)
    token = _is_in_agent.set(True)
    try:
        yield
    finally:
        watchers.remove(watcher)
        # `reset` fails if the garbage collector closes the coroutine in another context.
        with suppress(ValueError):
            _is_in_agent.reset(token)
            _before_piece(watchers)


def _before_piece(watchers: list[Watcher]) -> None:
    if not _is_in_agent.get():
        for watcher in set(watchers):
            watcher.before_handler_code()


def _after_piece(watchers: list[Watcher]) -> None:
    if not _is_in_agent.get():
        for watcher in set(watchers):
            watcher.after_handler_code()


def _wrap_call_soon(loop: asyncio.AbstractEventLoop) -> None:
    if loop in _wrapped_loops:
        return
    _wrapped_loops.add(loop)
    original = loop.call_soon

    def call_soon(callback: Callable[..., object], *args: Any, context: Context | None = None) -> Any:
        if context is not None and (watchers := _watchers_of(callback, context)):
            return original(_run_piece, watchers, callback, *args, context=context)
        return original(callback, *args, context=context)

    loop.call_soon = call_soon  # type: ignore[method-assign, assignment]


def _watchers_of(callback: Callable[..., object], context: Context) -> list[Watcher]:
    """Returns an empty list unless the callback resumes an application's coroutine in a watched attempt."""
    execution = context.get(current_context)
    watchers = _watchers.get(execution.attempt) if execution else None
    task = getattr(callback, "__self__", None)
    if not watchers or not isinstance(task, asyncio.Task):
        return []

    inspector = watchers[0].inspector
    is_application = any(inspector.is_application_module(module_of(frame)) for frame in paused_frames(task))
    return watchers if is_application else []


def _run_piece(watchers: list[Watcher], callback: Callable[..., object], *args: Any) -> None:
    # The task would never resume if an error in a look kept its callback from running.
    try:
        _before_piece(watchers)
    finally:
        callback(*args)
    _after_piece(watchers)
