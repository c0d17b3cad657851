"""Builds the parts of a model's response, in the form that the relay writes and the protocol endpoints read."""

import json
import math
import uuid
from collections.abc import Hashable
from typing import Any

from .._shared.parts import TextPart, WorkerPart
from .._shared.values import Object

# Leaves room within the server's limit for the part and the request around a value.
_LEVELS_MAX = 50

CUT_ARGUMENTS = "{"
"""For a call that was cut off before its arguments began. Empty ones would run the tool with its defaults."""


class Phases:
    """Keeps the messages of one response apart if the model gives them a `phase`, such as `commentary`."""

    def __init__(self) -> None:
        self._parts: dict[Hashable, TextPart] = {}

    def begin(self, message: Hashable, phase: str | None) -> None:
        """`message` identifies a message within the response."""
        if phase and message not in self._parts:
            # The provider's own ids may repeat, which would join this text to that of an earlier response.
            extra = {"responses": {"phase": phase}}
            self._parts[message] = {"type": "text", "text": "", "id": uuid.uuid4().hex[:12], "extra": extra}

    def text(self, message: Hashable, text: str) -> list[WorkerPart]:
        part = self._parts.get(message, TextPart(type="text", text=""))
        return [{**part, "text": text}] if text else []


def call_part(id: str, name: str, arguments: str) -> WorkerPart:
    """Without `done`, a later call for which the provider reuses the id would be read as the rest of this one."""
    return {"type": "tool_call", "id": id, "name": name, "arguments": arguments, "done": True}


def file_part(media_type: str, base64: str) -> WorkerPart:
    return {"type": "file", "url": f"data:{media_type};base64,{base64}", "media_type": media_type}


def annotation_part(annotation: Object) -> WorkerPart:
    """Takes an annotation of the Responses API."""
    return {"type": "raw", "protocol": "responses", "event": annotation}


def citation_part(
    url: str | None, title: str | None, file_id: str | None, span: tuple[Any, Any]
) -> WorkerPart:
    """Without a URL, the source is a document. `span` has the start and end of the text that cites it, if known."""
    start, end = span[0] or 0, span[1] or 0
    if url:
        return annotation_part(
            {"type": "url_citation", "url": url, "title": title or "", "start_index": start, "end_index": end}
        )
    return annotation_part(
        {"type": "file_citation", "file_id": file_id or "", "filename": title or "", "index": end}
    )


def finish_parts(reason: str | None) -> list[WorkerPart]:
    """Tells clients that the provider has cut an answer short."""
    is_short = reason in ("length", "content_filter")
    return [{"type": "raw", "protocol": "openai", "event": {"finish_reason": reason}}] if is_short else []


def displayable(value: Any, levels: int = _LEVELS_MAX) -> Any:
    """Replaces what a part cannot carry by text, because showing a result must not fail a tool that has run."""
    if isinstance(value, dict) and levels:
        return {str(name): displayable(item, levels - 1) for name, item in value.items()}
    if isinstance(value, list | tuple) and levels:
        return [displayable(item, levels - 1) for item in value]
    if isinstance(value, float) and not math.isfinite(value):
        return json.dumps(value)
    return value if isinstance(value, str | int | float | None) else str(value)
