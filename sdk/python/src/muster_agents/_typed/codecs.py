"""Converts the values of a declared type to and from JSON.

shapes.py converts the types that it supports, and Pydantic converts the others.
"""

import dataclasses
import json
from contextlib import suppress
from typing import Any, Protocol

from .._shared.encoding import is_model, to_json
from .._shared.values import Object, encode
from .shapes import FieldPath, ShapeMismatch, shape_of


class Codec(Protocol):
    schema: Object

    def read(self, value: Any) -> Any:
        """Converts JSON into a value of the type, or raises `ShapeMismatch`."""

    def write(self, value: Any) -> Any:
        """Converts a value into JSON, or raises `TypeError` or `ValueError`.

        This does not check that the value has the declared type. Only `read` does that.
        """

    def changed_field(self, value: Any, encoded: Any) -> str | None:
        """Returns the name of a field whose value would change on the way through JSON, or None."""


def codec_of(annotation: Any, what: str) -> Codec:
    """Returns the codec for a type. Raises `TypeError` if the type cannot be validated."""
    try:
        return _StandardCodec(annotation)
    except TypeError as unsupported:
        try:
            return _PydanticCodec(annotation)
        except ImportError:
            reason = f"{unsupported}. Use a dataclass whose fields have JSON types, or install pydantic 2"
        except Exception as error:
            reason = str(error).partition("\n")[0]
        raise TypeError(f"{what} cannot be validated: {reason}") from None


def check_classes(codec: Codec, value: Any, encoded: Any) -> None:
    """Raises `ShapeMismatch` if a value would be decoded from its JSON as a different class.

    For example, with the type `Cat | Dog`, the JSON of a `Dog` may also be valid for `Cat`.
    """
    definitions = codec.schema.get("$defs", {})
    declared = {*definitions, *(definition.get("title") for definition in definitions.values())}

    def compare(sent: Any, read: Any, path: FieldPath) -> None:
        sent_class = type(sent).__name__
        read_class = type(read).__name__
        if (
            sent_class in declared
            and read_class in declared
            and sent_class != read_class
            and not isinstance(sent, type(read))
        ):
            raise ShapeMismatch(
                path,
                f"a value of the class {sent_class} would be decoded as {read_class}, because the JSON fits both "
                "classes. Give both classes a Literal field, with a different value in each class",
            )
        read_items = items_of(read)
        for name, item in items_of(sent).items():
            compare(item, read_items.get(name), (*path, name))

    if len(definitions) > 1:
        try:
            read = codec.read(encoded)
        except ShapeMismatch:
            return
        compare(value, read, ())


def items_of(value: Any) -> dict[Any, Any]:
    if dataclasses.is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    if is_model(type(value)):
        return {name: item for name, item in vars(value).items() if name in type(value).model_fields}
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else {}


class _StandardCodec:
    def __init__(self, annotation: Any) -> None:
        self.schema, self._read = shape_of(annotation)

    def read(self, value: Any) -> Any:
        return self._read(value, ())

    def write(self, value: Any) -> Any:
        return to_json(value)

    def changed_field(self, value: Any, encoded: Any) -> str | None:
        return None


class _PydanticCodec:
    def __init__(self, annotation: Any) -> None:
        import pydantic

        self._adapter: Any = pydantic.TypeAdapter(annotation)
        self._error = pydantic.ValidationError
        self.schema: Object = self._adapter.json_schema()

    def read(self, value: Any) -> Any:
        try:
            # Validate JSON text, not the parsed value. Otherwise a strict Pydantic model would reject a
            # string for a date, and a list for a tuple.
            return self._adapter.validate_json(encode(value))
        except self._error as error:
            first = error.errors()[0]
            raise ShapeMismatch(
                _path_in(value, first["loc"], first["type"] == "missing"), first["msg"]
            ) from None

    def write(self, value: Any) -> Any:
        encoded = to_json(self._dump(value, "json"))
        # A set of models cannot be dumped in Python mode, because dicts are not hashable.
        with suppress(TypeError):
            _sort_sets(encoded, self._dump(value, "python"))
        return encoded

    def changed_field(self, value: Any, encoded: Any) -> str | None:
        """Returns the name of a field whose value changes when it is encoded and decoded, or None.

        For example, a `SecretStr` is encoded as asterisks, and a validator may modify a field each time it
        runs.
        """
        if is_model(type(value)):
            with suppress(ShapeMismatch, TypeError):
                sent = self._dump(value, "python")
                read = self._dump(self.read(encoded), "python")
                if isinstance(sent, dict) and isinstance(read, dict):
                    return next((str(name) for name in sent if _differ(sent[name], read.get(name))), None)
        return None

    def _dump(self, value: Any, mode: str) -> Any:
        return self._adapter.dump_python(value, mode=mode, by_alias=True, round_trip=True, warnings=False)


def _differ(sent: Any, read: Any) -> bool:
    """Returns whether two values differ.

    A field of type `Any` is decoded as plain JSON and loses its class, so the values are compared as JSON.
    """
    with suppress(TypeError, ValueError):
        return bool(to_json(sent) != to_json(read))
    return bool(sent != read)


def _path_in(value: Any, location: FieldPath, is_missing: bool) -> FieldPath:
    """Converts Pydantic's error location into the path of the invalid field.

    The location contains the names of union members as well as fields, so those names are removed.
    """
    path: list[str | int] = []
    for name in location[:-1] if is_missing else location:
        if isinstance(value, dict | list):
            with suppress(LookupError, TypeError):
                value = value[name]  # type: ignore[index]
                path.append(name)
    return (*path, *location[-1:]) if is_missing else tuple(path)


def _sort_sets(encoded: Any, value: Any) -> None:
    """Sorts the lists in `encoded` that came from sets.

    The order of a set varies between runs. A replay recognises a call by its input, so the same set must
    always produce the same JSON.
    """
    if isinstance(encoded, list) and isinstance(value, set | frozenset):
        encoded.sort(key=json.dumps)
    elif isinstance(encoded, list) and isinstance(value, list | tuple):
        for pair in zip(encoded, value, strict=False):
            _sort_sets(*pair)
    elif isinstance(encoded, dict) and isinstance(value, dict):
        for pair in zip(encoded.values(), value.values(), strict=False):
            _sort_sets(*pair)
