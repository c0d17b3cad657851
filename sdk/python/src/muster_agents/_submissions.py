"""The requests that create a task or a turn."""

import re
import uuid
from collections.abc import Mapping
from typing import Any

from ._encoding import to_json
from ._inputs import as_message, as_task_input
from ._options import warn_of_unknown
from ._task_type import Typed, encode_input, resolve
from ._tracing import with_trace
from ._values import Object

_AGENT_ID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def _submission(target: str | None, fields: Object) -> Object:
    body = {"provider_agent_id" if _AGENT_ID.fullmatch(target or "") else "capability": target, **fields}
    body["key"] = body.get("key") or uuid.uuid4().hex
    body["metadata"] = with_trace(body.get("metadata"))
    body |= {name: to_json(body.get(name)) for name in ("budget", "user_budget_max")}
    # Only there does null differ from a missing field: it starts a conversation over.
    return {name: value for name, value in body.items() if value is not None or name == "previous_task_id"}


def task_request(target: str, input: Any, given: Mapping[str, Any], *, is_typed: bool) -> Object:
    warn_of_unknown("task", given)
    fields = dict(given)
    if is_typed:
        input = as_task_input(input, fields.get("options") is not None)
    elif isinstance(input, str):
        input = {"text": input}
    if (options := fields.pop("options", None)) is not None:
        input = {**(input or {}), "options": options}
    return _submission(target, {**fields, "input": input})


def turn_request(field: str, message: Any, target: "str | Typed | None", given: Mapping[str, Any]) -> Object:
    """`field` is "message" or "instruction"."""
    warn_of_unknown("turn", given)
    name, task_type = (None, None) if target is None else resolve(target)
    if task_type:
        message = as_message(encode_input(task_type, message))
    elif isinstance(message, dict) and message.keys() == {"text"}:
        message = message["text"]
    return _submission(name, {**given, field: message})
