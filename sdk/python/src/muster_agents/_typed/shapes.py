"""Decodes JSON into dataclasses and other standard library types, and generates their JSON Schema.

A `Shape` is the pair of a type's schema and its decoding function.
"""

import base64
import collections.abc
import dataclasses
import enum
import inspect
import types
import typing
from collections.abc import Callable
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

from .._shared.encoding import to_json
from .._shared.values import Object, encode

FieldPath = tuple[str | int, ...]


class ShapeMismatch(Exception):
    """A JSON value does not match its declared type."""

    def __init__(self, path: FieldPath, reason: str) -> None:
        super().__init__(reason)
        self.path = path

    @property
    def field(self) -> str:
        """The path of the invalid field, as in `items[0].count`."""
        names = (f"[{name}]" if isinstance(name, int) else f".{name}" for name in self.path)
        return "".join(names).removeprefix(".")


class Shape(NamedTuple):
    schema: Object
    # Converts JSON into a value of the type, or raises `ShapeMismatch`.
    read: Callable[[Any, FieldPath], Any]


def _with_offset(text: str) -> str:
    # Python 3.10 cannot parse the suffix "Z", which JavaScript writes.
    return text.replace("Z", "+00:00")


def _integer(number: float) -> int:
    if number != int(number):
        raise ValueError(number)
    return int(number)


def _decimal(json_value: str | float) -> Decimal:
    if not (number := Decimal(str(json_value))).is_finite():
        raise ValueError(json_value)
    return number


_NUMBERS = (int, float)
# For each type: its schema, the Python classes of its JSON values, and the function that converts them. The
# formats match those of `to_json`.
_SCALARS: dict[Any, tuple[Object, tuple[type, ...], Callable[[Any], Any]]] = {
    type(None): ({"type": "null"}, (type(None),), lambda _: None),
    bool: ({"type": "boolean"}, (bool,), bool),
    int: ({"type": "integer"}, _NUMBERS, _integer),
    float: ({"type": "number"}, _NUMBERS, float),
    str: ({"type": "string"}, (str,), str),
    bytes: (
        {"type": "string", "contentEncoding": "base64"},
        (str,),
        lambda text: base64.b64decode(text, validate=True),
    ),
    date: ({"type": "string", "format": "date"}, (str,), date.fromisoformat),
    datetime: (
        {"type": "string", "format": "date-time"},
        (str,),
        lambda text: datetime.fromisoformat(_with_offset(text)),
    ),
    time: ({"type": "string", "format": "time"}, (str,), lambda text: time.fromisoformat(_with_offset(text))),
    timedelta: ({"type": "number"}, _NUMBERS, lambda seconds: timedelta(seconds=seconds)),
    Decimal: ({"type": ["string", "number"]}, (str, *_NUMBERS), _decimal),
    UUID: ({"type": "string", "format": "uuid"}, (str,), UUID),
    Path: ({"type": "string"}, (str,), Path),
}
_ARRAYS: dict[Any, Callable[[Any], Any]] = {
    list: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
    collections.abc.Sequence: list,
}


def shape_of(annotation: Any) -> Shape:
    """Returns the shape of a type. Raises `TypeError` if the type cannot be fully validated."""
    builder = _ShapeBuilder()
    schema, read = builder.shape(annotation)
    definitions = {name: shape.schema for name, shape in builder.records.items()}
    if "$ref" in schema:
        # The MCP endpoint turns the schema's top-level fields into the arguments of a tool. So replace a
        # top-level `$ref` with the definition that it refers to.
        name = schema["$ref"].rpartition("/")[2]
        is_recursive = encode(schema["$ref"]) in encode(definitions)
        root_fields = {key: item for key, item in schema.items() if key != "$ref"}
        schema = (definitions[name] if is_recursive else definitions.pop(name)) | root_fields
    return Shape({**schema, "$defs": definitions} if definitions else schema, read)


def _expect(value: Any, cls: type, what: str, path: FieldPath) -> None:
    if not isinstance(value, cls):
        raise ShapeMismatch(path, f"expected {what}")


def _scalar(cls: type) -> Shape:
    schema, json_classes, convert = _SCALARS[cls]

    def read(value: Any, path: FieldPath) -> Any:
        if type(value) in json_classes:
            with suppress(ValueError, ArithmeticError):
                return convert(value)
        raise ShapeMismatch(path, f"expected {'null' if cls is type(None) else cls.__name__}")

    return Shape(schema, read)


def _choice(members: list[Any]) -> Shape:
    json_values = to_json(members)

    def read(value: Any, path: FieldPath) -> Any:
        for json_value, member in zip(json_values, members, strict=True):
            if value == json_value and isinstance(value, bool) == isinstance(json_value, bool):
                return member
        raise ShapeMismatch(path, f"expected one of {encode(json_values).decode()}")

    is_text = all(isinstance(json_value, str) for json_value in json_values)
    return Shape({"type": "string", "enum": json_values} if is_text else {"enum": json_values}, read)


def _union(members: list[Shape]) -> Shape:
    def read(value: Any, path: FieldPath) -> Any:
        matches = []
        mismatches = []
        for member in members:
            try:
                matches.append(member.read(value, path))
            except ShapeMismatch as mismatch:
                mismatches.append(mismatch)

        if len(matches) > 1 and isinstance(value, dict):
            # Several classes can match, because unknown fields are ignored. Choose the class that uses the
            # most fields.
            return max(matches, key=lambda record: len(value.keys() & to_json(record).keys()))
        if matches:
            return next((item for item in matches if type(item) is type(value)), matches[0])
        deepest = max(mismatches, key=lambda mismatch: len(mismatch.path))
        raise deepest if deepest.path != path else ShapeMismatch(path, ", or ".join(map(str, mismatches)))

    return Shape({"anyOf": [member.schema for member in members]}, read)


def _array(make: Callable[[Any], Any], item: Shape) -> Shape:
    def read(value: Any, path: FieldPath) -> Any:
        _expect(value, list, "an array", path)
        return _construct(
            path, lambda: make([item.read(element, (*path, index)) for index, element in enumerate(value)])
        )

    return Shape({"type": "array", "items": item.schema}, read)


def _tuple(items: list[Shape]) -> Shape:
    count = len(items)

    def read(value: Any, path: FieldPath) -> Any:
        if not isinstance(value, list) or len(value) != count:
            # Do not reword this message. A handler may pass it to a step or a call, and a replay with
            # different text would not match that record.
            raise ShapeMismatch(path, f"expected an array of {count}")
        return tuple(item.read(value[index], (*path, index)) for index, item in enumerate(items))

    schemas = [item.schema for item in items]
    return Shape({"type": "array", "prefixItems": schemas, "minItems": count, "maxItems": count}, read)


def _mapping(item: Shape) -> Shape:
    def read(value: Any, path: FieldPath) -> Any:
        _expect(value, dict, "an object", path)
        return {name: item.read(element, (*path, name)) for name, element in value.items()}

    return Shape({"type": "object", "additionalProperties": item.schema}, read)


def _record(cls: type, fields: dict[str, Shape], required: list[str]) -> Shape:
    def read(value: Any, path: FieldPath) -> Any:
        _expect(value, dict, "an object", path)
        values = {
            name: element.read(value[name], (*path, name))
            for name, element in fields.items()
            if name in value
        }
        if missing := [name for name in required if name not in values]:
            raise ShapeMismatch((*path, missing[0]), "it is missing")
        return _construct(path, lambda: cls(**values))

    properties = {name: field.schema for name, field in fields.items()}
    schema = {"type": "object", "title": cls.__name__, "properties": properties, "required": required}
    # If a dataclass has no docstring, Python sets `__doc__` to its signature, which is not a useful
    # description.
    if cls.__doc__ and not cls.__doc__.startswith(f"{cls.__name__}("):
        schema["description"] = inspect.cleandoc(cls.__doc__)
    return Shape(schema, read)


def _construct(path: FieldPath, make: Callable[[], Any]) -> Any:
    """Calls a constructor, and reports its failure as a `ShapeMismatch`.

    For example, `__post_init__` may reject the fields, or a set may reject an item.
    """
    try:
        return make()
    except (ValueError, TypeError, AssertionError) as error:
        raise ShapeMismatch(path, str(error) or type(error).__name__) from None


def _qualifier(annotation: Any) -> str:
    """Returns the qualifier of a TypedDict field, such as `NotRequired`.

    Qualifiers are compared by name, because they may come from either typing or typing_extensions.
    """
    name = getattr(typing.get_origin(annotation), "_name", "")
    return name if name in ("Required", "NotRequired", "ReadOnly") else ""


class _ShapeBuilder:
    def __init__(self) -> None:
        # The shapes of the dataclasses and typed dicts, by their names in `$defs`.
        self.records: dict[str, Shape] = {}
        self._names: dict[type, str] = {}

    def shape(self, annotation: Any) -> Shape:
        origin = typing.get_origin(annotation)
        arguments = typing.get_args(annotation)
        if annotation is Any or annotation is object:
            return Shape({}, lambda value, _: value)
        if origin is typing.Annotated and all(isinstance(note, str) for note in arguments[1:]):
            schema, read = self.shape(arguments[0])
            return Shape({**schema, "description": " ".join(arguments[1:])}, read)
        if _qualifier(annotation):
            return self.shape(arguments[0])
        if isinstance(annotation, typing.NewType):
            return self.shape(annotation.__supertype__)
        if origin is typing.Literal:
            return _choice(list(arguments))
        if origin in (typing.Union, types.UnionType):
            return _union([self.shape(member) for member in arguments])
        if origin is tuple and arguments and arguments[-1] is not ...:
            return _tuple([self.shape(item) for item in arguments])
        if (origin or annotation) in list(_ARRAYS):
            return _array(_ARRAYS[origin or annotation], self.shape(arguments[0] if arguments else Any))
        if (origin or annotation) in (dict, collections.abc.Mapping) and arguments[:1] in ((), (str,)):
            return _mapping(self.shape(arguments[1] if arguments else Any))
        if annotation is None or (isinstance(annotation, type) and not origin):
            return self._class(annotation or type(None))
        raise TypeError(f"{annotation!r} is not supported")

    def _class(self, cls: type) -> Shape:
        if cls in _SCALARS:
            return _scalar(cls)
        if issubclass(cls, enum.Enum) and not issubclass(cls, enum.Flag):
            return _choice(list(cls))

        is_record = dataclasses.is_dataclass(cls) or hasattr(cls, "__required_keys__")
        if not is_record or any(name.startswith(("__pydantic", "__get_pydantic")) for name in dir(cls)):
            raise TypeError(f"{cls.__name__} is not supported")
        if cls not in self._names:
            is_taken = cls.__name__ in self._names.values()
            self._names[cls] = f"{cls.__name__}-{len(self._names)}" if is_taken else cls.__name__
            self.records[self._names[cls]] = self._define(cls)

        name = self._names[cls]
        # The shape is looked up only when a value is read, because a record may contain itself.
        return Shape({"$ref": f"#/$defs/{name}"}, lambda value, path: self.records[name].read(value, path))

    def _define(self, cls: Any) -> Shape:
        try:
            hints = typing.get_type_hints(cls, localns={cls.__name__: cls}, include_extras=True)
        except NameError as error:
            raise TypeError(f"in {cls.__name__}, {error}") from None

        if dataclasses.is_dataclass(cls):
            return self._dataclass(cls, hints)
        required = [
            name
            for name, hint in hints.items()
            if _qualifier(hint) == "Required"
            or (name in cls.__required_keys__ and _qualifier(hint) != "NotRequired")
        ]
        return _record(cls, {name: self.shape(hint) for name, hint in hints.items()}, required)

    def _dataclass(self, cls: Any, hints: Object) -> Shape:
        declared = dataclasses.fields(cls)
        if {field.name for field in declared} != inspect.signature(cls).parameters.keys():
            raise TypeError(f"the fields of {cls.__name__} do not match the parameters of its constructor")
        fields = {}
        required = []

        for field in declared:
            if type(field.default).__module__.startswith("pydantic"):
                raise TypeError(f"the field {cls.__name__}.{field.name} needs pydantic for validation")
            schema, read = self.shape(hints[field.name])
            if field.default is not dataclasses.MISSING:
                with suppress(TypeError, ValueError):
                    schema = {**schema, "default": to_json(field.default)}
            elif field.default_factory is dataclasses.MISSING:
                required.append(field.name)
            fields[field.name] = Shape(schema, read)
        return _record(cls, fields, required)
