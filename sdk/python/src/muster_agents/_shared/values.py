"""Helpers for the JSON values, hashes, durations and times that are sent to the server."""

import hashlib
import json
import time
from datetime import datetime, timedelta
from typing import Any

from .durations import parse_ms
from .file_values import without_signatures

Object = dict[str, Any]
"""A JSON object."""
Duration = float | timedelta | str
"""A number of seconds, a `timedelta`, or a string such as "15m"."""

# How far the test kit has moved the clock forward.
skipped_ms = 0

_ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))


def encode(value: Any) -> bytes:
    # UTF-8 cannot encode an unpaired surrogate, so write it as a backslash escape, which is valid JSON.
    return _ENCODER.encode(value).encode(errors="backslashreplace")


def copy_json(value: Any) -> Any:
    """Returns the value as it would come back from the server."""
    return json.loads(encode(value))


def as_text(value: Any) -> str:
    return value if isinstance(value, str) else encode(value).decode()


def sorted_json(value: Any) -> str:
    return json.dumps(copy_json(value), sort_keys=True)


def digest(value: Any) -> str:
    text = without_signatures(sorted_json(value))
    return hashlib.sha256(text.encode()).hexdigest()[:24]


def milliseconds(duration: Duration) -> int:
    if isinstance(duration, str):
        return parse_ms(duration)
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    try:
        return max(0, round(seconds * 1000))
    except (TypeError, ValueError, OverflowError) as error:
        expected = 'a finite number of seconds, a timedelta, or a string such as "15m"'
        raise type(error)(
            f"this {type(duration).__name__} is not valid: a duration must be {expected}"
        ) from None


def now_ms() -> int:
    return time.time_ns() // 1_000_000 + skipped_ms


def timestamp_ms(text: str) -> int:
    """Converts one of the server's timestamps into Unix milliseconds."""
    # Python 3.10 cannot parse the suffix "Z".
    return round(datetime.fromisoformat(text.replace("Z", "+00:00")).timestamp() * 1000)


def without_none(**fields: Any) -> Object:
    return {name: value for name, value in fields.items() if value is not None}
