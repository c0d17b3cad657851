"""Encodes a step's result for its record, so that a replay gets an equal value of the same type.

A value that JSON cannot represent is *tagged*: it is stored as `{"$muster": "Decimal", "value": "1.5"}`. The
flags `tagged` and `as_text` in the record's `state` tell a replay how to decode the result. A *model* is a
Pydantic model.
"""

import base64
import dataclasses
import enum
import json
import math
import re
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path, PurePath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from .._shared.encoding import is_model, to_plain_value
from .._shared.errors import ReplayDiverged, library_fatal
from .._shared.values import Object
from .records import Record, RecordChanges, RecordState, state_of

_TAG = "$muster"
# The server accepts JSON that is nested 64 levels deep, and the request around a record uses some of those levels.
_DEPTH_MAX = 40
_SURROGATE = re.compile("[\ud800-\udfff]")


@dataclasses.dataclass(frozen=True)
class DeclaredType:
    """The return type that a step's function declares, as far as it is known before the step runs."""

    # Whether the function declares a return type. If it does not, an instance of a subclass of a JSON type, such
    # as a `StrEnum`, is restored as that JSON type.
    is_exact: bool = False
    # The declared classes by name. Other classes are looked up in the loaded modules.
    classes: dict[str, type] = dataclasses.field(default_factory=dict)
    # If this is set, instances of other classes can be stored too. It returns an instance's attributes, or None
    # if the instance must not be stored.
    stored_attributes: Callable[[Any], Object | None] | None = None

    def find(self, module: str, name: str) -> Any:
        """Returns the class with this path, or None. Nothing is imported, because the path comes from the server."""
        found: Any = sys.modules.get(module)
        for part in name.split("."):
            found = getattr(found, part, None)
        return found if isinstance(found, type) else self.classes.get(name.rpartition("<locals>.")[2])


UNDECLARED = DeclaredType()


class _ResultEncoder:
    def __init__(self, declared: DeclaredType) -> None:
        self.state: RecordState = {}
        self._declared = declared

    def encode(self, value: Any, is_exact: bool, depth: int) -> Any:
        if depth > _DEPTH_MAX:
            self.state["as_text"] = True
        if is_exact and isinstance(value, enum.Enum):
            return self._encode_instance("enum", value, value.value, depth)
        if value is None or isinstance(value, bool):
            return value

        if isinstance(value, str):
            # The server would replace an unpaired surrogate, so store the result as escaped JSON text.
            if not value.isascii() and _SURROGATE.search(value):
                self.state["as_text"] = True
            return str.__str__(value)
        if isinstance(value, int):
            return int(value) if abs(value) < 2**63 else self._tag("int", hex(value), depth)
        if isinstance(value, float):
            return float(value) if math.isfinite(value) else self._tag("float", str(value), depth)
        if isinstance(value, list):
            return [self.encode(item, is_exact, depth + 1) for item in value]
        if isinstance(value, tuple) and not is_exact:
            return self._tag("tuple", list(value), depth, is_exact=False)
        if isinstance(value, dict):
            return self._encode_dict(value, is_exact, depth)
        return self._encode_other(value, depth)

    def _encode_dict(self, value: dict[Any, Any], is_exact: bool, depth: int) -> Any:
        if is_exact and type(value) in (Counter, OrderedDict):
            return self._tag(type(value).__name__, dict(value), depth)

        if is_exact and type(value) is not dict and type(value) in self._declared.classes.values():
            raise TypeError(
                f"{type(value).__name__} is a subclass of dict, which a replay cannot restore. Return a "
                "plain dict instead"
            )

        has_text_keys = all(type(key) is str if is_exact else isinstance(key, str) for key in value)
        if not has_text_keys or _TAG in value:
            return self._tag("dict", [[key, item] for key, item in value.items()], depth, is_exact=is_exact)
        return {
            self.encode(key, False, depth): self.encode(item, is_exact, depth + 1)
            for key, item in value.items()
        }

    def _encode_other(self, value: Any, depth: int) -> Any:
        if is_model(type(value)):
            return self._encode_model(value, depth)
        if dataclasses.is_dataclass(type(value)):
            fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
            return self._encode_instance("dataclass", value, getattr(value, "__dict__", {}) | fields, depth)

        match value:
            case enum.Enum():
                return self._encode_instance("enum", value, value.value, depth)
            case tuple() if hasattr(value, "_fields"):
                return self._encode_instance("namedtuple", value, list(value), depth)
            case datetime():
                return self._tag("datetime", [value.isoformat(), getattr(value.tzinfo, "key", None)], depth)
            case timedelta():
                return self._tag("timedelta", [value.days, value.seconds, value.microseconds], depth)
            case tuple() | set() | frozenset():
                return self._tag(_tag_of(value), list(value), depth)

        read_attributes = self._declared.stored_attributes
        if read_attributes and not _tag_of(value) and (attributes := read_attributes(value)) is not None:
            return self._encode_instance("object", value, attributes, depth)
        return self._tag(_tag_of(value), to_plain_value(value), depth)

    def _encode_model(self, value: Any, depth: int) -> Any:
        """Encodes a model's attributes directly.

        The model's own JSON may omit fields, and parsing that JSON in a replay would run the validators
        again.
        """
        try:
            fields = {name: item for name, item in vars(value).items() if name in type(value).model_fields}
            payload = [
                fields | (value.model_extra or {}),
                sorted(value.model_fields_set),
                value.__pydantic_private__,
            ]
            return self._encode_instance("model", value, payload, depth)
        except TypeError:
            text = value.model_dump_json(by_alias=True, round_trip=True)
            if vars(type(value).model_validate_json(text)) != vars(value):
                raise
            return self._encode_instance("model_json", value, text, depth)

    def _encode_instance(self, tag: str, value: Any, payload: Any, depth: int) -> Any:
        cls = type(value)
        if self._declared.find(cls.__module__, cls.__qualname__) is not cls:
            raise TypeError(
                f"a replay could not find the class {cls.__name__}: add the class to the return "
                "annotation of the step's function"
            )
        return {**self._tag(tag, payload, depth), "class": [cls.__module__, cls.__qualname__]}

    def _tag(self, tag: str, payload: Any, depth: int, *, is_exact: bool = True) -> Object:
        self.state["tagged"] = True
        return {_TAG: tag, "value": self.encode(payload, is_exact, depth + 1)}


def _tag_of(value: Any) -> str:
    names = ("Path" if cls is PurePath else cls.__name__ for cls in type(value).__mro__)
    return next((name for name in names if name in _DECODERS), "")


def _decode_datetime(payload: list[Any]) -> datetime:
    moment = datetime.fromisoformat(payload[0])
    zone = payload[1]
    return moment.astimezone(ZoneInfo(zone)) if zone else moment


_DECODERS: dict[str, Callable[[Any], Any]] = {
    "int": lambda form: int(form, 16),
    "float": float,
    "dict": dict,
    "Counter": Counter,
    "OrderedDict": OrderedDict,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "bytes": base64.b64decode,
    "bytearray": lambda form: bytearray(base64.b64decode(form)),
    "datetime": _decode_datetime,
    "date": date.fromisoformat,
    "time": time.fromisoformat,
    "timedelta": lambda form: timedelta(*form),
    "Decimal": Decimal,
    "UUID": UUID,
    "Path": Path,
}


def _decode_dataclass(cls: Any, payload: Object) -> Any:
    """Restores a dataclass without running `__init__`. A field that was added since the recording gets its default."""
    instance = cls.__new__(cls)
    for field in dataclasses.fields(cls):
        if field.name not in payload and field.default_factory is not dataclasses.MISSING:
            payload[field.name] = field.default_factory()
        elif field.name not in payload and field.default is not dataclasses.MISSING:
            payload[field.name] = field.default
    for name, item in payload.items():
        with suppress(AttributeError):
            object.__setattr__(instance, name, item)
    return instance


def _decode_model(cls: Any, fields: Object, fields_set: list[str], private: Object | None) -> Any:
    """Restores a model as pickle does, so no validator runs.

    If the class has gained a field since the value was recorded, that field gets its default.
    """
    values = {}
    for name, field in cls.model_fields.items():
        if name in fields:
            values[name] = fields.pop(name)
        elif not field.is_required():
            values[name] = field.get_default(call_default_factory=True)

    extra = fields if cls.model_config.get("extra") == "allow" else None
    instance = cls.__new__(cls)
    instance.__setstate__(
        {
            "__dict__": values,
            "__pydantic_extra__": extra,
            "__pydantic_fields_set__": set(fields_set),
            "__pydantic_private__": private,
        }
    )
    return instance


def _decode_object(cls: Any, attributes: Object) -> Any:
    instance = cls.__new__(cls)
    for name, item in attributes.items():
        object.__setattr__(instance, name, item)
    return instance


def _decode_instance(tag: str, cls: Any, payload: Any) -> Any:
    if tag == "model" and is_model(cls):
        return _decode_model(cls, *payload)
    if tag == "model_json" and is_model(cls):
        return cls.model_validate_json(payload)
    if tag == "dataclass" and dataclasses.is_dataclass(cls):
        return _decode_dataclass(cls, payload)
    if tag == "enum" and issubclass(cls, enum.Enum):
        return cls(payload)
    if tag == "namedtuple" and hasattr(cls, "_fields") and issubclass(cls, tuple):
        return cls(*payload)

    raise TypeError(
        f"{cls.__name__} was a {tag} class when the result was recorded, but has changed since. Restore "
        f"the earlier definition of {cls.__name__}"
    )


def encode_result(
    what: str,
    value: Any,
    declared: DeclaredType = UNDECLARED,
) -> RecordChanges:
    """Returns the record fields that store a value. `what` names the value in an error message."""
    encoder = _ResultEncoder(declared)
    try:
        result = encoder.encode(value, declared.is_exact, 0)
    except ReplayDiverged:
        raise
    except Exception as error:
        raise library_fatal(f"{what} must be JSON: {error}") from None
    return {"result": json.dumps(result) if "as_text" in encoder.state else result, "state": encoder.state}


def decode_result(encoded: Record | RecordChanges, declared: DeclaredType = UNDECLARED) -> Any:
    """Returns a new copy of the recorded value on every call, because the handler may modify it."""
    result = encoded.get("result")
    state = state_of(encoded)
    if not state.get("as_text") and not isinstance(result, dict | list):
        return result

    def read(item: Object) -> Any:
        if _TAG not in item:
            return item
        if "class" not in item:
            return _DECODERS[item[_TAG]](item["value"])
        if not (cls := declared.find(*item["class"])):
            raise TypeError(
                f"the class {'.'.join(item['class'])} is not imported: import it, or add it to the "
                "function's return annotation"
            )
        if item[_TAG] == "object" and declared.stored_attributes:
            return _decode_object(cls, item["value"])
        return _decode_instance(item[_TAG], cls, item["value"])

    text = str(result) if state.get("as_text") else json.dumps(result)
    try:
        return json.loads(text, object_hook=read if state.get("tagged") else None)
    except (TypeError, ValueError, KeyError) as error:
        name = encoded.get("name")
        raise ReplayDiverged(f"the recorded result of {name!r} cannot be read: {error}", name) from None
