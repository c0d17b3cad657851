"""Builds the requests that create a task or add a turn to a conversation.

A turn is a task whose input is a chat message. If the turn's message is sent as an `instruction`, the end
user does not see the message.
"""

import uuid
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, cast

from .._shared.documents import TaskRequest
from .._shared.encoding import to_json
from .._shared.errors import InvalidRequest
from .._shared.file_values import Files, to_file_part
from .._shared.option_names import check_option_names, inapplicable_option
from .._shared.options import TASK_OPTIONS, TURN_OPTIONS
from .._shared.tracing import with_trace
from .._shared.values import Object, milliseconds
from .._typed.inputs import as_message, as_task_input
from .._typed.task_type import Typed, encode_input, resolve
from .targets import is_agent


def applicable_submit_options(options: Mapping[str, Any], *, is_turn: bool) -> Object:
    """Checks the options of `submit`, some of which apply only to a turn, or only outside a conversation."""
    check_option_names("a task", options, {*TASK_OPTIONS, *TURN_OPTIONS, "input", "conversation", "user"})

    applicable = TURN_OPTIONS if is_turn else TASK_OPTIONS
    reason = "the task is a turn of a conversation" if is_turn else "the task has no `conversation`"
    for name, value in options.items():
        if value is not None and name != "stream" and name not in applicable:
            raise inapplicable_option(name, reason)
    return {name: value for name, value in options.items() if name in applicable}


def _submission(target: str | None, fields: Object) -> TaskRequest:
    body = {"provider_agent_id" if is_agent(target or "") else "capability": target, **fields}
    body["key"] = body.get("key") or uuid.uuid4().hex
    body["metadata"] = with_trace(body.get("metadata"))
    body |= {
        name: to_json(body.get(name))
        for name in ("budget", "user_budget_max", "price", "max_price", "up_to", "tags")
    }
    for name, value in fields.items():
        # A timedelta would otherwise be serialized as seconds.
        if name.endswith("_ms") and isinstance(value, timedelta):
            body[name] = milliseconds(value)

    # Omit the fields that are None, except `previous_task_id`, where null means "restart the conversation".
    body = {name: value for name, value in body.items() if value is not None or name == "previous_task_id"}
    return cast(TaskRequest, body)


def _message_with_files(message: Any, files: Files) -> Object:
    if not isinstance(message, dict):
        message = {"parts": [{"type": "text", "text": message}] if message else []}
    if not isinstance(message.get("parts"), list):
        raise InvalidRequest(
            "to attach files, the message must be a string or have a `parts` list", "invalid_payload"
        )
    return {**message, "parts": [*message["parts"], *map(to_file_part, files)]}


def _input_with_files(input: Any, files: Files) -> Object:
    if input is not None and (not isinstance(input, dict) or "files" in input):
        raise InvalidRequest(
            'to attach files, the input must be a string, or a dict that has no "files" key',
            "invalid_payload",
        )
    return {**(input or {}), "files": [{**file, **to_file_part(file)} for file in files]}


def task_request(target: str, input: Any, task_options: Mapping[str, Any], *, is_typed: bool) -> TaskRequest:
    fields = dict(task_options)
    files = fields.pop("files", None)
    if is_typed and files:
        input = {"message": _message_with_files(as_message(input), files)}
    elif is_typed:
        input = as_task_input(input, fields.get("options") is not None)
    elif isinstance(input, str):
        input = {"text": input}

    if files and not is_typed:
        input = _input_with_files(input, files)
    if (options := fields.pop("options", None)) is not None:
        input = {**(input or {}), "options": options}
    return _submission(target, {**fields, "input": input})


def turn_request(
    field: str, message: Any, target: "str | Typed | None", options: Mapping[str, Any]
) -> TaskRequest:
    """Builds the request for a turn. `field` is "message" or "instruction"."""
    name, task_type = (None, None) if target is None else resolve(target)
    if task_type:
        message = as_message(encode_input(task_type, message))
    elif isinstance(message, dict) and message.keys() == {"text"}:
        message = message["text"]
    if files := options.get("files"):
        message = _message_with_files(message, files)
    return _submission(name, {**options, "files": None, field: message})
