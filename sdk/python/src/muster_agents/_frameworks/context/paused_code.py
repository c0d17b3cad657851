"""Finds out whether the handler's own code has run during a call.

A tracker cannot see who makes an edit while a call's code is in a thread or in another asyncio task. But the
handler cannot have made it if each of its coroutines still awaits the same thing as when the call began.
"""

import asyncio
import inspect
from collections.abc import Iterable
from types import FrameType
from typing import Any, NamedTuple

from .members import Inspector

# Each call looks at these asyncio tasks, so the limit keeps many parallel agents from slowing each other down.
_TASKS_MAX = 50
# The code that an adapter awaits belongs to its agent.
_ADAPTERS = ("muster_agents.pydantic_ai", "muster_agents.openai_agents", "muster_agents.langgraph")


class _Pause(NamedTuple):
    # The application's frames in one asyncio task, the coroutine of the innermost one, and what that awaits.
    frames: list[FrameType]
    coroutine: Any
    awaited: Any

    def has_ended(self) -> bool:
        if self.coroutine.cr_frame is None:
            return True
        # A coroutine also counts as running while the agent that it awaits is executing.
        return not self.coroutine.cr_running and self.coroutine.cr_await is not self.awaited


class PausedCode:
    """Remembers where the handler is paused, and the asyncio tasks that it awaits or has in variables."""

    def __init__(
        self, handler: "asyncio.Task[Any] | None", frames: list[FrameType], inspector: Inspector
    ) -> None:
        self._inspector = inspector
        self._pauses: list[_Pause] = []

        tasks = list(dict.fromkeys(_tasks_among([handler, *variables_in(frames)])))
        for task in tasks:
            for found in _tasks_among(self._remember(task)):
                if len(tasks) < _TASKS_MAX and found not in tasks:
                    tasks.append(found)

    def resumed_frames(self) -> list[FrameType]:
        return [frame for pause in self._pauses if pause.has_ended() for frame in pause.frames]

    def _remember(self, task: "asyncio.Task[Any]") -> list[Any]:
        """Returns the values that may lead to more of the handler's tasks."""
        frames: list[FrameType] = []
        pause = None

        coroutine: Any = task.get_coro()
        while inspect.iscoroutine(coroutine) and (frame := coroutine.cr_frame) and not coroutine.cr_running:
            if module_of(frame).startswith(_ADAPTERS):
                # Parallel agents often share their context, and the end of one is no sign of an edit.
                return variables_in(frames)
            if self._inspector.is_application_module(module_of(frame)):
                frames.append(frame)
                pause = _Pause(frames, coroutine, coroutine.cr_await)
            coroutine = coroutine.cr_await

        if pause:
            self._pauses.append(pause)
        return [getattr(task, "_fut_waiter", None), *variables_in(frames)]


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def variables_in(frames: Iterable[FrameType]) -> list[Any]:
    return [value for frame in frames for value in list(frame.f_locals.values())]


def _tasks_among(values: list[Any]) -> "list[asyncio.Task[Any]]":
    """Also returns the tasks in a small collection, a task group or the result of `gather`."""
    candidates: list[Any] = []
    for value in values:
        cls: type = type(value)
        if cls in (list, set, tuple) and len(value) <= _TASKS_MAX:
            candidates += value
        elif cls.__module__ in ("asyncio.tasks", "asyncio.taskgroups"):
            candidates += [value, *getattr(value, "_children", ()), *getattr(value, "_tasks", ())]
        else:
            candidates.append(value)

    # Unlike `isinstance`, this does not evaluate a lazy object.
    tasks = [value for value in candidates if issubclass(type(value), asyncio.Task)]
    return [task for task in tasks if not task.done()][:_TASKS_MAX]
