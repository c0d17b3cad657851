"""Finds the variables of the handler that a tool can change through its closure.

A replay creates the handler's variables again, so they need the same treatment as a context. A variable counts if
it is local to the handler, or to a coroutine through which the handler has called the adapter. Objects that a
module or an enclosing function refers to do not count, because they outlive the attempt.
"""

import asyncio
import dis
import functools
import gc
import inspect
import sys
import traceback
from collections import deque
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import suppress
from types import CellType, CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from .changes import VARIABLE, Root, Roots
from .members import Inspector, length_of
from .opaque import is_container_class, is_opaque_class
from .paused_code import PausedCode, module_of, variables_in

# The most references that a search for a tool's functions, or for shared objects, follows.
_REFERENCES_MAX = 10_000
_COLLECTIONS = (dict, list, set, tuple, deque)
# These lead to the whole process, but never to a tool's own code.
_UNSEARCHED_PACKAGES = (
    "muster_agents",
    "asyncio",
    "_asyncio",
    "logging",
    "threading",
    "pydantic_core",
    "typing",
)


class HandlerVariables:
    """Create this while the application's code is on the stack."""

    def __init__(self, handler: "asyncio.Task[Any] | None", inspector: Inspector) -> None:
        self._handler = handler
        self._inspector = inspector
        frames = dict.fromkeys([*_calling_frames(), *reversed(_paused_frames(handler))])
        # The innermost frame comes first.
        self._frames = [frame for frame in frames if inspector.is_application_module(module_of(frame))]
        # Holding a searched object keeps Python from reusing its id.
        self._roots_by_code: dict[int, tuple[Any, Roots]] = {}

    def used_by(self, code: Any) -> Roots:
        """`code` is a function, or a framework's object that contains functions, such as a tool or a graph."""
        if id(code) not in self._roots_by_code:
            self._roots_by_code[id(code)] = (code, self._find_roots(code))
        return self._roots_by_code[id(code)][1]

    def watch_handler(self) -> Callable[[], Container[int]]:
        """Returns a function that finds the `id()` of each object that the handler may have changed since now."""
        paused_code = PausedCode(self._handler, self._frames, self._inspector)

        def find_objects() -> Container[int]:
            values = variables_in(paused_code.resumed_frames())
            return _Reach(values, self._contents_of_variable, _REFERENCES_MAX).by_id

        return find_objects

    def _find_roots(self, code: Any) -> Roots:
        if not any(map(self._has_candidates, self._frames)):
            return {}
        reached = _Reach([code], _contents_of_code, _REFERENCES_MAX).by_id
        functions = [value for value in reached.values() if type(value) is FunctionType]

        roots: dict[str, Root] = {}
        for frame in self._frames:
            for name, value in list(frame.f_locals.items()):
                if name in frame.f_code.co_freevars:
                    continue
                if cell := _assigned_cell(frame.f_code, name, value, functions):
                    value = cell
                elif id(value) not in reached or not self._is_trackable(value) or id(value) in self._shared:
                    continue

                if all(root.value is not value for root in roots.values()):
                    # Two functions may each have a variable with this name.
                    root_name = VARIABLE + name
                    while root_name in roots:
                        root_name += "'"
                    roots[root_name] = Root(value, "warn", self._shared.keys())
        return roots

    @functools.cached_property
    def _shared(self) -> dict[int, Any]:
        origins = []
        for frame in self._frames:
            origins += [value for name, value in list(frame.f_globals.items()) if not name.startswith("__")]
            origins += [frame.f_locals.get(name) for name in frame.f_code.co_freevars]
        # The handler itself may be a method.
        origins += [frame.f_locals.get("self") for frame in self._frames[-1:]]
        return _Reach(origins, self._contents_of_shared, _REFERENCES_MAX).by_id

    def _has_candidates(self, frame: FrameType) -> bool:
        return bool(frame.f_code.co_cellvars) or any(map(self._is_trackable, list(frame.f_locals.values())))

    def _is_trackable(self, value: Any) -> bool:
        cls: type = type(value)
        return (
            is_opaque_class(cls) or issubclass(cls, _COLLECTIONS) or self._inspector.is_application_class(cls)
        )

    def _contents_of_shared(self, value: Any) -> list[Any]:
        cls: type = type(value)
        # The items of a shared queue may still belong to one attempt.
        is_searched = (
            is_container_class(cls)
            or issubclass(cls, _COLLECTIONS)
            or self._inspector.is_application_class(cls)
        )
        return gc.get_referents(value) if is_searched else []

    def _contents_of_variable(self, value: Any) -> list[Any]:
        is_code = type(value) in (FunctionType, MethodType, CellType, functools.partial)
        return _contents_of_code(value) if is_code else self._contents_of_shared(value)


def _calling_frames() -> Iterator[FrameType]:
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if module_of(frame).startswith("asyncio."):
            return
        if frame.f_code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
            yield frame


def _paused_frames(task: "asyncio.Task[Any] | None") -> list[FrameType]:
    """Returns the frames of the handler if it waits for another asyncio task, as it does in `gather`."""
    frames = []
    coroutine: Any = task.get_coro() if task else None
    while frame := getattr(coroutine, "cr_frame", None):
        frames.append(frame)
        coroutine = coroutine.cr_await
    return frames


class _Reach:
    """The nearest objects that some origins lead to. The search follows at most `limit` references."""

    def __init__(self, origins: Iterable[Any], contents_of: Callable[[Any], list[Any]], limit: int) -> None:
        self.by_id = {id(origin): origin for origin in origins}

        pending = list(self.by_id.values())
        for value in pending:
            # Checking the length first avoids a copy of a huge collection.
            if length_of(value) > limit or len(children := contents_of(value)) > limit:
                continue
            limit -= len(children)
            for child in children:
                if id(child) not in self.by_id:
                    self.by_id[id(child)] = child
                    pending.append(child)


def _contents_of_code(value: Any) -> list[Any]:
    cls = type(value)
    if cls is FunctionType:
        return [value.__closure__, value.__defaults__, value.__kwdefaults__]
    if (
        issubclass(cls, (type, ModuleType, FrameType))
        or cls.__module__.partition(".")[0] in _UNSEARCHED_PACKAGES
    ):
        return []
    # Unlike reading attributes, this never runs the application's code.
    return gc.get_referents(value)


def _assigned_cell(owner: CodeType, name: str, value: Any, functions: list[FunctionType]) -> CellType | None:
    """Returns the cell that holds a variable of `owner`, if one of the functions assigns to it with `nonlocal`."""
    if name not in owner.co_cellvars:
        return None
    for function in functions:
        code = function.__code__
        if name in code.co_freevars and code in _nested_code(owner) and _assigns(code, name):
            cell = (function.__closure__ or ())[code.co_freevars.index(name)]
            # Reading an empty cell raises `ValueError`.
            with suppress(ValueError):
                if cell.cell_contents is value:
                    return cell
    return None


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested_code(constant)


@functools.lru_cache(maxsize=1024)
def _assigns(code: CodeType, name: str) -> bool:
    instructions = (item for nested in _nested_code(code) for item in dis.get_instructions(nested))
    return any(item.opname == "STORE_DEREF" and item.argval == name for item in instructions)
