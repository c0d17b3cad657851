"""Runs a function once, and replays its result or its exception."""

import asyncio
import contextlib
import sys
from collections.abc import Awaitable, Callable
from typing import Any

from ._attempt import Attempt, checked_json
from ._values import Object, copy_json


async def run_step(attempt: Attempt, name: str, function: Callable[[], Awaitable[Any]]) -> Any:
    replay = attempt.replay
    with attempt.operation(f"step:{name}") as scope:
        # Branches that start together must know of each other before one of them writes.
        await asyncio.sleep(0)
        entry = replay.entries.get(scope.key)
        try:
            if entry and "error" in entry:
                raise _restore(entry["error"])
            if entry:
                return copy_json(entry.get("value"))
            value = checked_json(f"the result of step {name!r}", await function())
            replay.check_output(scope)
        except Exception as error:
            attempt.raise_if_ended()
            # If the handler catches it and goes on, a replay has to take the same way.
            replay.entries[scope.key] = entry or {"error": _describe(error)}
            replay.note_failure(scope, error)
            raise
        await attempt.commit(scope, {"value": value})
        return copy_json(value)


def _describe(error: Exception) -> Object:
    attributes: Object = {"args": [str(error)]}
    for name, value in {**vars(error), "args": error.args}.items():
        with contextlib.suppress(TypeError, ValueError):
            attributes[name] = copy_json(value)
    classes = [[base.__module__, base.__name__] for base in type(error).__mro__]
    return {"classes": classes, "attributes": attributes, "message": str(error)}


def _restore(described: Object) -> Exception:
    """An exception of the nearest class that is loaded. Nothing is imported, and no `__init__` runs."""
    for module, name in described.get("classes", []):
        found = getattr(sys.modules.get(module), name, None)
        if isinstance(found, type) and issubclass(found, Exception):
            with contextlib.suppress(Exception):
                error: Exception = found.__new__(found)
                vars(error).update(described["attributes"])
                error.args = vars(error).pop("args")
                if str(error) != described["message"]:
                    error.args = (described["message"],)
                return error
    return Exception(described["message"])
