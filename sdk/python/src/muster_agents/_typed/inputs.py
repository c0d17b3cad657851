"""Where a typed input is among what a worker gets. The three libraries have the same rules."""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .._shared.errors import InvalidRequest
from .._shared.values import Object
from .shapes import Misfit


def as_message(input: Any) -> Object:
    return {"parts": [{"type": "data", "name": "input", "data": input}]}


def as_task_input(input: Any, has_options: bool) -> Any:
    """The input itself, or a message with it if it would be misread or would get the options among its fields."""
    is_ambiguous = _is_message(input) or (_is_text(input) and _json_in(input["text"]) is not None)
    return {"message": as_message(input)} if is_ambiguous or has_options else input


def as_scheduled_input(input: Any, *, is_typed: bool, has_options: bool) -> Any:
    """A form that is read alike in a plain task and in a schedule's turn, where only a text keeps its options."""
    if is_typed and isinstance(input, dict | list) and (has_options or _is_message(input) or _is_text(input)):
        return json.dumps(input, ensure_ascii=False)
    if has_options and not (isinstance(input, str) or _is_text(input)):
        message = (
            "this schedule sends its input to a conversation, so `options` requires a string input. "
            "Pass a string, or remove `options`"
        )
        raise InvalidRequest(message, "invalid_payload")
    return input


def find_input(given: Any, read: Callable[[Any], Any]) -> Any:
    """A turn has its input in its first `data` part, and a person may have typed it as text."""
    is_message = _is_message(given)
    for part in given["message"]["parts"] if is_message else ():
        if isinstance(part, dict) and part.get("type") == "data":
            return read(part.get("data"))
    if not is_message and not _is_text(given):
        return read(given)
    text = given["text"] if isinstance(given.get("text"), str) else ""
    as_field = {"text": text} if is_message else given
    typed = _json_in(text)
    try:
        return read(as_field if typed is None else typed)
    except Misfit as misfit:
        if typed is not None and misfit.field == "text" and "text" not in typed:
            return read(as_field)
        with suppress(Misfit):
            return read(text)
        raise


def _is_message(input: Any) -> bool:
    return (
        isinstance(input, dict)
        and isinstance(input.get("message"), dict)
        and isinstance(input["message"].get("parts"), list)
        and input.keys() <= {"text", "message", "options", "context"}
    )


def _is_text(input: Any) -> bool:
    return (
        isinstance(input, dict) and isinstance(input.get("text"), str) and input.keys() <= {"text", "options"}
    )


def _json_in(text: str) -> Any:
    """None unless the text is an object or an array."""
    with suppress(ValueError, RecursionError):
        if isinstance(value := json.loads(text.lstrip("\ufeff")), dict | list):
            # Python reads NaN and 1e999, which are no JSON.
            json.dumps(value, allow_nan=False)
            return value
    return None
