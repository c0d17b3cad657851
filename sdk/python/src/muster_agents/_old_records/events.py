"""Reads an event as the libraries of formats 0 and 1 did, because a handler may pass an event to a step."""

import json
from contextlib import suppress
from typing import Any

from .._shared.documents import TaskEvent
from .charset import guess_and_decode


def old_body_and_query(stored: TaskEvent, raw: bytes, format: int) -> tuple[Any, str | None]:
    """Returns the event's parsed body, and its query string if the handler got one."""
    if format == 0:
        return _parse_first(raw), None
    text = guess_and_decode(raw, stored.get("headers", {}).get("content-type", ""))
    return _parse_first(text, raw), stored.get("query")


def _parse_first(*sources: str | bytes) -> Any:
    # Given bytes, `json` detects UTF-16 and UTF-32.
    for source in sources:
        with suppress(ValueError, RecursionError):
            return json.loads(source)
    return None
