"""Wraps a typed input for sending, and extracts it again on the worker.

A typed handler can be called with plain JSON, or with a chat message that contains the value as data or as
text. This module handles all of these forms. The TypeScript and Rust libraries follow the same rules.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from .._shared.errors import InvalidRequest
from .._shared.values import Object
from .shapes import ShapeMismatch


def as_message(input: Any) -> Object:
    return {"parts": [{"type": "data", "name": "input", "data": input}]}


def as_task_input(input: Any, has_options: bool) -> Any:
    """Encodes a typed input for a task.

    The input is normally sent unchanged. If the worker could mistake the input for a chat message or for JSON
    text, the input is wrapped in a chat message. It is also wrapped if the task has options, because the
    options would otherwise be mixed into the input's fields.
    """
    is_ambiguous = _is_message(input) or (
        _is_text(input) and _parse_json_container(input["text"]) is not None
    )
    return {"message": as_message(input)} if is_ambiguous or has_options else input


def as_scheduled_input(input: Any, *, is_typed: bool, has_options: bool) -> Any:
    """Encodes a schedule's input, so that the handler gets the same value with or without a conversation.

    A schedule that has a conversation sends its input as a chat message. In that case, the input can be
    combined with options only if the input is text.
    """
    if is_typed and isinstance(input, dict | list) and (has_options or _is_message(input) or _is_text(input)):
        return json.dumps(input, ensure_ascii=False)
    if has_options and not (isinstance(input, str) or _is_text(input)):
        message = (
            "this schedule sends its input to a conversation, so `options` requires a string input. "
            "Pass a string, or remove `options`"
        )
        raise InvalidRequest(message, "invalid_payload")
    return input


def find_input(task_input: Any, read: Callable[[Any], Any]) -> Any:
    """Finds the typed value in a task's input, and decodes it with `read`.

    If the input is a chat message, the value is in the first `data` part. If there is no such part, the value
    is read from the message's text, because a person may have typed it.
    """
    if parts := data_parts(task_input):
        return read(parts[0].get("data"))

    is_message = _is_message(task_input)
    if not is_message and not _is_text(task_input):
        return read(task_input)

    text = task_input["text"] if isinstance(task_input.get("text"), str) else ""
    as_field = {"text": text} if is_message else task_input
    parsed = _parse_json_container(text)

    try:
        return read(as_field if parsed is None else parsed)
    except ShapeMismatch as mismatch:
        # The text parsed as JSON, but that JSON lacks the `text` field that the type requires. So the text
        # only happens to look like JSON. Use the whole text as the value of that field.
        if parsed is not None and mismatch.field == "text" and "text" not in parsed:
            return read(as_field)
        with suppress(ShapeMismatch):
            return read(text)
        raise


def data_parts(task_input: Any) -> list[Object]:
    parts = task_input["message"]["parts"] if _is_message(task_input) else ()
    return [part for part in parts if isinstance(part, dict) and part.get("type") == "data"]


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


def _parse_json_container(text: str) -> Any:
    """Parses the text if it is a JSON object or array, and otherwise returns None."""
    with suppress(ValueError, RecursionError):
        if isinstance(value := json.loads(text.lstrip("\ufeff")), dict | list):
            # Python parses NaN and 1e999, which are not valid JSON values.
            json.dumps(value, allow_nan=False)
            return value
    return None
