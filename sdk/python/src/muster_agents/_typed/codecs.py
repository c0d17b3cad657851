"""Turns the values of a declared type into JSON and back: with `_shapes`, or else with pydantic."""

import dataclasses
import json
from contextlib import suppress
from typing import Any, Protocol

from .._shared.encoding import is_model, to_json
from .._shared.values import Object, encode
from .shapes import FieldPath, Misfit, shape_of


class Codec(Protocol):
    schema: Object

    def read(self, value: Any) -> Any:
        """Raises `Misfit`."""

    def write(self, value: Any) -> Any:
        """Raises `TypeError` or `ValueError`. The value may be of another type, which only `read` finds."""

    def changed_field(self, value: Any, form: Any) -> str | None:
        """The field of a value that a reader of its JSON form would get differently."""


def codec_of(annotation: Any, what: str) -> Codec:
    """Raises `TypeError` for a type that cannot be checked."""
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


def check_classes(codec: Codec, value: Any, form: Any) -> None:
    """Raises `Misfit` if a member of a union would be read from its JSON form as another member."""
    definitions = codec.schema.get("$defs", {})
    declared = {*definitions, *(definition.get("title") for definition in definitions.values())}

    def compare(sent: Any, read: Any, path: FieldPath) -> None:
        own, other = type(sent).__name__, type(read).__name__
        if own in declared and other in declared and own != other and not isinstance(sent, type(read)):
            raise Misfit(
                path,
                f"a value of the class {own} would be decoded as {other}, because the JSON fits both "
                "classes. Give both classes a Literal field, with a different value in each class",
            )
        read_items = _items_of(read)
        for name, item in _items_of(sent).items():
            compare(item, read_items.get(name), (*path, name))

    if len(definitions) > 1:
        try:
            read = codec.read(form)
        except Misfit:
            return
        compare(value, read, ())


def _items_of(value: Any) -> dict[Any, Any]:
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

    def changed_field(self, value: Any, form: Any) -> str | None:
        return None


class _PydanticCodec:
    def __init__(self, annotation: Any) -> None:
        import pydantic

        self._adapter: Any = pydantic.TypeAdapter(annotation)
        self._error = pydantic.ValidationError
        self.schema: Object = self._adapter.json_schema()

    def read(self, value: Any) -> Any:
        try:
            # From the text, since a strict model takes a date or a tuple in JSON's form only there.
            return self._adapter.validate_json(encode(value))
        except self._error as error:
            first = error.errors()[0]
            raise Misfit(_path_in(value, first["loc"], first["type"] == "missing"), first["msg"]) from None

    def write(self, value: Any) -> Any:
        form = to_json(self._dump(value, "json"))
        # A set of models has no form in Python.
        with suppress(TypeError):
            _sort_sets(form, self._dump(value, "python"))
        return form

    def changed_field(self, value: Any, form: Any) -> str | None:
        """A `SecretStr` is written as stars, and a validator may change a field a second time."""
        if is_model(type(value)):
            with suppress(Misfit, TypeError):
                sent, read = self._dump(value, "python"), self._dump(self.read(form), "python")
                if isinstance(sent, dict) and isinstance(read, dict):
                    return next((str(name) for name in sent if _differ(sent[name], read.get(name))), None)
        return None

    def _dump(self, value: Any, mode: str) -> Any:
        return self._adapter.dump_python(value, mode=mode, by_alias=True, round_trip=True, warnings=False)


def _differ(sent: Any, read: Any) -> bool:
    """A field of type `Any` comes back as plain JSON, which counts as the same."""
    with suppress(TypeError, ValueError):
        return bool(to_json(sent) != to_json(read))
    return bool(sent != read)


def _path_in(value: Any, location: FieldPath, is_missing: bool) -> FieldPath:
    """Without the names of a union's members, which pydantic has among those of the fields."""
    path: list[str | int] = []
    for name in location[:-1] if is_missing else location:
        if isinstance(value, dict | list):
            with suppress(LookupError, TypeError):
                value = value[name]  # type: ignore[index]
                path.append(name)
    return (*path, *location[-1:]) if is_missing else tuple(path)


def _sort_sets(form: Any, value: Any) -> None:
    """A call is recognised by its input, and the order of a set differs from process to process."""
    if isinstance(form, list) and isinstance(value, set | frozenset):
        form.sort(key=json.dumps)
    elif isinstance(form, list) and isinstance(value, list | tuple):
        for pair in zip(form, value, strict=False):
            _sort_sets(*pair)
    elif isinstance(form, dict) and isinstance(value, dict):
        for pair in zip(form.values(), value.values(), strict=False):
            _sort_sets(*pair)
