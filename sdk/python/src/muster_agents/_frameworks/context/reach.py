"""Finds the application's objects that a tool has captured, and the objects that outlive an attempt."""

import functools
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

from .members import COLLECTIONS, Inspector, fields_of, length_of, module_of

# The most references that a search follows from a tool, and from the application's modules.
_TOOL_REFERENCES_MAX = 10_000
_MODULE_REFERENCES_MAX = 100_000
# The objects of other libraries lead to the whole process, but never to a tool.
_FRAMEWORK_PREFIXES = ("agents.", "langchain", "langgraph", "pydantic_ai")


class Reach:
    """The searches of one attempt. Holding a found object keeps Python from reusing its id."""

    def __init__(self, handler: Any) -> None:
        self._handlers = _unwrapped(handler)
        packages = {
            module_of(getattr(found, "__func__", found)).partition(".")[0] for found in self._handlers
        }
        self.inspector = Inspector(packages - sys.stdlib_module_names - {"muster_agents"})
        self._own_parts: dict[int, tuple[Any, list[Any]]] = {}
        self._outliving: dict[bool, dict[int, Any]] = {}

    def captured_by(self, *code: Any) -> dict[str, Any]:
        """Returns the application's outermost functions and objects in some tools or graphs, each with a name."""
        counts: Counter[str] = Counter()
        named = {}
        for value in {id(value): value for item in code for value in self._own_parts_of(item)}.values():
            name = value.__name__ if type(value) is FunctionType else type(value).__name__
            counts[name] += 1
            named[f"{name} {counts[name]}"] = value
        return named

    def _own_parts_of(self, code: Any) -> list[Any]:
        if id(code) not in self._own_parts:
            found = self._search([code], _TOOL_REFERENCES_MAX, through_collections=True)
            outermost = [value for value, is_inside_own in found if not is_inside_own]
            parts = [value for value in outermost if self.inspector.is_own(value) and _may_have_state(value)]
            self._own_parts[id(code)] = (code, parts)
        return self._own_parts[id(code)][1]

    def outlives_attempt(self, values: Iterable[Any], *, through_collections: bool) -> bool:
        """Returns whether another attempt has seen one of the values, or a module or the handler refers to one.

        A module's collection proves less than its variable, because a handler may have added the value to it.
        """
        values = list(values)
        if any(map(self.inspector.is_shared, values)):
            return True

        if through_collections not in self._outliving:
            modules = [
                module for name, module in list(sys.modules.items()) if self.inspector.is_own_module(name)
            ]
            variables = [value for module in modules for value in fields_of(module).values()]
            found = self._search([*self._handlers, *variables], _MODULE_REFERENCES_MAX, through_collections)
            self._outliving[through_collections] = {id(value): value for value, _ in found}
        return any(id(value) in self._outliving[through_collections] for value in values)

    def _search(
        self, origins: list[Any], limit: int, through_collections: bool
    ) -> Iterator[tuple[Any, bool]]:
        """Yields the nearest objects first, and whether each is a part of one of the application's objects."""
        visited = set(map(id, origins))
        pending = [(origin, False) for origin in origins]
        for value, is_inside_own in pending:
            yield value, is_inside_own
            if length_of(value) > (limit if through_collections else 0):
                continue

            children = self._contents_of(value)
            limit -= len(children)
            if limit < 0:
                continue
            is_container = issubclass(type(value), (*COLLECTIONS, CellType))
            is_own = self.inspector.is_own(value) or (is_inside_own and is_container)
            for child in children:
                if id(child) not in visited and not issubclass(type(child), str | int | float):
                    visited.add(id(child))
                    pending.append((child, is_own))

    def _contents_of(self, value: Any) -> list[Any]:
        cls = type(value)
        if issubclass(cls, COLLECTIONS):
            return list(value.values() if isinstance(value, dict) else value)
        if issubclass(cls, type | ModuleType) or module_of(value).startswith("muster_agents."):
            return []

        fields = fields_of(value)
        is_wrapper = cls in (FunctionType, MethodType, CellType, functools.partial) or "__wrapped__" in fields
        is_searched = (
            is_wrapper or self.inspector.is_own(value) or module_of(value).startswith(_FRAMEWORK_PREFIXES)
        )
        return list(fields.values()) if is_searched else []


def _may_have_state(value: Any) -> bool:
    return type(value) is not FunctionType or bool(fields_of(value))


def _unwrapped(handler: Any) -> list[Any]:
    """Returns the application's handler, which Muster's functions for types and prices may have wrapped."""
    if type(handler) is not FunctionType or not module_of(handler).startswith("muster_agents."):
        return [handler]
    variables = fields_of(handler)
    return _unwrapped(variables["handler"].cell_contents) if "handler" in variables else []
