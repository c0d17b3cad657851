"""Runs a function once, and replays its result or its exception."""

import asyncio
import contextlib
import sys
import time
from collections.abc import Awaitable, Callable
from typing import Any

from ._attempt import Attempt, checked_json
from ._values import Object, copy_json, without_none

_TIMEOUT_MARGIN_SECONDS = 5


async def run_step(attempt: Attempt, name: str, function: Callable[[], Awaitable[Any]]) -> Any:
    replay = attempt.replay
    async with attempt.operation(f"step:{name}") as scope:
        entry = replay.entries.get(scope.key, {})
        if "error" in entry:
            restored = _restore(entry["error"])
            replay.note_failure(scope, entry, restored)
            raise restored
        if "value" in entry:
            return copy_json(entry["value"])
        began = time.monotonic()
        try:
            if "cancelled_after" in entry:
                # The timeout that cancelled the step will do so again.
                await asyncio.sleep(entry["cancelled_after"] + _TIMEOUT_MARGIN_SECONDS)
            value = checked_json(f"the result of step {name!r}", await function())
            replay.check_output(scope)
        except (Exception, asyncio.CancelledError) as error:
            attempt.raise_if_ended()
            entry = (
                {"error": _describe(error)}
                if isinstance(error, Exception)
                else {"cancelled_after": time.monotonic() - began}
            )
            replay.note_failure(scope, entry, error)
            raise
        await attempt.commit(scope, {"value": value})
        return copy_json(value)


def _describe(error: Exception) -> Object:
    attributes: Object = {"args": [str(error)]}
    built_in = without_none(
        **{name: getattr(error, name, None) for name in ("args", "errno", "strerror", "filename")}
    )
    for name, value in {**vars(error), **built_in}.items():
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
                for attribute, value in described["attributes"].items():
                    setattr(error, attribute, value)
                if str(error) != described["message"]:
                    error.args = (described["message"],)
                return error
    return Exception(described["message"])
