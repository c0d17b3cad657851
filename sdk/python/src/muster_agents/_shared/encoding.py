"""Converts values into plain JSON that other programs can read, and validates values before they are sent."""

import base64
import dataclasses
import enum
import json
import re
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any, TypeVar
from uuid import UUID

from .errors import ReplayDiverged, library_fatal

T = TypeVar("T")

# By default, the server accepts JSON that is nested 64 levels deep. A request adds up to five levels around a value.
_LEVELS_MAX = 59
_SURROGATE = re.compile(r"[\ud800-\udfff]")

OMITTED_IF_NONE = "muster_omitted_if_none"
"""The metadata key of a field that is left out of its dataclass's JSON and digest while its value is None."""

SCALARS = (date, time, timedelta, Decimal, UUID, PurePath)
_STORABLE_TYPES = (
    type(None),
    str,
    int,
    float,
    bytes,
    bytearray,
    list,
    tuple,
    dict,
    set,
    frozenset,
    enum.Enum,
    *SCALARS,
)


def is_model(cls: type) -> bool:
    """Returns whether the class is a Pydantic model, without importing Pydantic."""
    return hasattr(cls, "model_dump")


def is_storable(cls: type) -> bool:
    return issubclass(cls, _STORABLE_TYPES) or is_model(cls) or dataclasses.is_dataclass(cls)


def field_names(value: Any) -> list[str]:
    """Returns the names of the dataclass fields that belong to a value's JSON and to its digest."""
    return [
        field.name
        for field in dataclasses.fields(value)
        if OMITTED_IF_NONE not in field.metadata or getattr(value, field.name) is not None
    ]


def to_plain_value(value: Any) -> Any:
    if is_model(type(value)):
        return value.model_dump(mode="json")
    if dataclasses.is_dataclass(type(value)):
        return {name: getattr(value, name) for name in field_names(value)}

    match value:
        case date() | time():
            return value.isoformat()
        case timedelta():
            return value.total_seconds()
        case Decimal() | UUID() | PurePath():
            return str(value)
        case bytes() | bytearray():
            return base64.b64encode(value).decode()
        case enum.Enum():
            return value.value
        case set() | frozenset():
            # Sort the items, because a set's order differs between processes. A replay recognises a call by
            # the hash of its input, so the JSON must always be the same.
            return sorted(
                value, key=lambda item: (item, "") if isinstance(item, int | float) else (0, repr(item))
            )
    raise TypeError(f"a {type(value).__name__} cannot be serialized as JSON")


_PLAIN_ENCODER = json.JSONEncoder(allow_nan=False, default=to_plain_value)


def to_json(value: Any) -> Any:
    """Returns the value as another program would receive it from the server."""
    return json.loads(_PLAIN_ENCODER.encode(value))


def checked_json(what: str, value: Any) -> Any:
    try:
        return to_json(value)
    except ReplayDiverged:
        raise
    except Exception as error:
        # A model's serializer or a property may raise any exception.
        raise library_fatal(f"{what} must be JSON: {error}") from None


def checked_depth(what: str, value: T) -> T:
    """Fails if JSON is nested too deeply.

    Use this for values that are sent later or in a batch, where the server's error would not reach the
    handler.
    """
    level: list[Any] = [value]
    for _ in range(_LEVELS_MAX + 1):
        containers = [item for item in level if isinstance(item, dict | list)]
        if not containers:
            return value
        level = []
        for item in containers:
            level += item.values() if isinstance(item, dict) else item
    raise library_fatal(f"{what} must not nest deeper than {_LEVELS_MAX} levels")


def checked_name(name: str) -> str:
    """Rejects an invalid name early.

    Otherwise the server would reject the name later, while storing it, and that would fail the task.
    """
    if _SURROGATE.search(name):
        raise library_fatal(f"the name {name!r} is not valid Unicode, because it has an unpaired surrogate")
    return name


def checked_str(what: str, value: object) -> str:
    if not isinstance(value, str):
        raise library_fatal(f"{what} must be a str, not {type(value).__name__}")
    return value
