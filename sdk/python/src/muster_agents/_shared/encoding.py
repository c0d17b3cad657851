"""Turns values into plain JSON for other programs."""

import base64
import dataclasses
import enum
import json
from datetime import date, time, timedelta
from decimal import Decimal
from pathlib import PurePath
from typing import Any
from uuid import UUID

from .errors import Fatal

SCALARS = (date, time, timedelta, Decimal, UUID, PurePath)
_KEPT = (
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
    """Of pydantic, which the library does not import."""
    return hasattr(cls, "model_dump")


def can_keep(cls: type) -> bool:
    return issubclass(cls, _KEPT) or is_model(cls) or dataclasses.is_dataclass(cls)


def plain_form(value: Any) -> Any:
    if is_model(type(value)):
        return value.model_dump(mode="json")
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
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
            # Sorted, since a call is recognised by its input.
            return sorted(
                value, key=lambda item: (item, "") if isinstance(item, int | float) else (0, repr(item))
            )
    raise TypeError(f"a {type(value).__name__} has no JSON form")


_PLAIN = json.JSONEncoder(allow_nan=False, default=plain_form)


def to_json(value: Any) -> Any:
    """The value as another program gets it from the server."""
    return json.loads(_PLAIN.encode(value))


def checked_json(what: str, value: Any) -> Any:
    try:
        return to_json(value)
    except Exception as error:
        # A model's serializer or a property may raise any exception.
        raise Fatal(f"{what} must be JSON: {error}") from None


def checked_str(what: str, value: object) -> str:
    if not isinstance(value, str):
        raise Fatal(f"{what} must be a str, not {type(value).__name__}")
    return value
