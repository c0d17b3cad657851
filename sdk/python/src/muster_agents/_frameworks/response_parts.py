"""Converts a model's response into *parts*, the items of a task's output stream.

The server can translate that stream into other formats, such as OpenAI's API. The parts that are built here
carry the extra data that those translations need. For example, a `raw` part carries an event that exists in
only one format.
"""

import json
import math
import uuid
from collections.abc import Hashable
from typing import Any

from .._shared.parts import TextPart, WorkerPart
from .._shared.values import Object

# The maximum nesting depth of a value. It is below the server's limit, because the value is sent inside a
# part and a request, which add their own levels of nesting.
_LEVELS_MAX = 50

TRUNCATION_REASONS = ("length", "content_filter")
"""The finish reasons of a response that the provider has cut off."""

TRUNCATED_ARGUMENTS = "{"
"""A lone brace, which is invalid JSON on purpose.

If a response is cut off before a tool call's arguments begin, this value is used as the arguments. They
cannot be left empty, because empty arguments are valid, and the tool would run with its defaults.
"""


class Phases:
    """Keeps the messages of one model response in separate text parts.

    This applies only to messages that the model labels with a `phase`, such as `commentary`.
    """

    def __init__(self) -> None:
        self._parts: dict[Hashable, TextPart] = {}

    def begin(self, message: Hashable, phase: str | None) -> None:
        """`message` identifies a message within the response."""
        if phase and message not in self._parts:
            # Generate a new id, because text parts with the same id are merged. The provider's own ids may
            # repeat between responses.
            extra = {"responses": {"phase": phase}}
            self._parts[message] = {"type": "text", "text": "", "id": uuid.uuid4().hex[:12], "extra": extra}

    def text(self, message: Hashable, text: str) -> list[WorkerPart]:
        part = self._parts.get(message, TextPart(type="text", text=""))
        return [{**part, "text": text}] if text else []


def call_part(id: str, name: str, arguments: str) -> WorkerPart:
    """Builds the stream part for a complete tool call.

    The part sets `done`, because a later tool call may reuse the id. Without `done`, readers would append the
    later call's arguments to this call.
    """
    return {"type": "tool_call", "id": id, "name": name, "arguments": arguments, "done": True}


def file_part(media_type: str, base64: str) -> WorkerPart:
    return {"type": "file", "url": f"data:{media_type};base64,{base64}", "media_type": media_type}


def annotation_part(annotation: Object) -> WorkerPart:
    """Wraps an annotation of OpenAI's Responses API in a part."""
    return {"type": "raw", "protocol": "responses", "event": annotation}


def citation_part(
    url: str | None, title: str | None, file_id: str | None, span: tuple[Any, Any]
) -> WorkerPart:
    """Builds a citation. It cites the URL if there is one, and otherwise a document.

    `span` is the start and end of the text that the citation supports, if known.
    """
    start = span[0] or 0
    end = span[1] or 0
    if url:
        return annotation_part(
            {"type": "url_citation", "url": url, "title": title or "", "start_index": start, "end_index": end}
        )
    return annotation_part(
        {"type": "file_citation", "file_id": file_id or "", "filename": title or "", "index": end}
    )


def finish_parts(reason: str | None) -> list[WorkerPart]:
    """If the provider has truncated the answer, returns a part that tells clients so. Otherwise returns no
    parts.
    """
    is_truncated = reason in TRUNCATION_REASONS
    return [{"type": "raw", "protocol": "openai", "event": {"finish_reason": reason}}] if is_truncated else []


def displayable(value: Any, levels: int = _LEVELS_MAX) -> Any:
    """Converts a value so that it can be written to the stream. Anything unsupported is replaced with text.

    Without this, a tool that has succeeded could fail just because its result cannot be displayed.
    """
    if isinstance(value, dict) and levels:
        return {str(name): displayable(item, levels - 1) for name, item in value.items()}
    if isinstance(value, list | tuple) and levels:
        return [displayable(item, levels - 1) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    return value if isinstance(value, str | int | float | None) else str(value)
