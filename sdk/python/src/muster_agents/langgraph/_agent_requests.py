"""Tells the model request of a `create_agent` agent apart from the requests of its middleware.

A `wrap_model_call` hook runs in the same node as the agent's request, and LangChain's callbacks describe both alike.
So this module wraps the innermost function, the one that the hooks wrap, and marks the request that it makes.

If LangChain renames that function, no request is marked, and all of the node's requests are private. That is safe,
because the answer is still written when its node ends.
"""

import functools
import inspect
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any

from langgraph.pregel._loop import PregelLoop

from .._shared.context_vars import set_within

# The variables in which the agent's node keeps the innermost functions.
_REQUEST_FUNCTIONS = ("_execute_model_async", "_execute_model_sync")


@dataclass
class _Mark:
    is_taken: bool = False


_current_mark: ContextVar[_Mark | None] = ContextVar("muster_agent_request", default=None)


def take_agent_request() -> bool:
    """Returns whether the run that begins is an agent's own request. A call that its model makes in turn is not."""
    mark = _current_mark.get()
    if not mark or mark.is_taken:
        return False
    mark.is_taken = True
    return True


def mark_agent_requests(loop: PregelLoop) -> None:
    """Wraps the functions if the graph is an agent. Outside Muster's `run`, nothing reads the marks."""
    runnable = getattr(loop.nodes.get("model"), "bound", None)
    for function in (getattr(runnable, "func", None), getattr(runnable, "afunc", None)):
        if not inspect.isfunction(function) or function.__module__ != "langchain.agents.factory":
            continue
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            if name in _REQUEST_FUNCTIONS and not hasattr(cell.cell_contents, "__wrapped__"):
                cell.cell_contents = _with_mark(cell.cell_contents)


def _with_mark(original: Callable[..., Any]) -> Callable[..., Any]:
    def request(*args: Any, **options: Any) -> Any:
        with set_within(_current_mark, _Mark()):
            return original(*args, **options)

    async def request_async(*args: Any, **options: Any) -> Any:
        with set_within(_current_mark, _Mark()):
            return await original(*args, **options)

    return functools.wraps(original)(request_async if inspect.iscoroutinefunction(original) else request)
