"""Turns the values of a declared type into JSON and back: with `_shapes`, or else with pydantic."""

import json
from contextlib import suppress
from typing import Any, Protocol

from ._encoding import is_model, to_json
from ._shapes import FieldPath, Misfit, shape_of
from ._values import Object, encode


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
            reason = f"{unsupported}. Use a dataclass of JSON's types, or install pydantic 2"
        except Exception as error:
            reason = str(error).partition("\n")[0]
        raise TypeError(f"{what} cannot be checked: {reason}") from None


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
