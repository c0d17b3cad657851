"""Reads the return annotation of a step's function, which determines how the result is stored and restored."""

import dataclasses
import functools
import inspect
import types
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from .._replay.results import UNDECLARED, Declared
from .._shared.encoding import can_keep, is_model
from .._shared.errors import Fatal


def declared_by(step: str, function: Callable[..., Any]) -> Declared:
    """Returns the declared result type. Fails if that type cannot be stored, so the step does not run for
    nothing.
    """
    while isinstance(function, functools.partial):
        function = function.func
    classes = {cls.__name__: cls for cls in _enclosed_classes(function)}
    annotation = function if isinstance(function, type) else _return_type(function, classes)
    if annotation is Any and not classes:
        return UNDECLARED

    # A decorator may change the result, although it copies the annotation.
    if not hasattr(function, "__wrapped__") and (refused := _refused_class(annotation)):
        raise Fatal(
            f"step {step!r} is declared to return a {refused.__name__}, which cannot be serialized: "
            "return plain data instead"
        )

    for named in (annotation, *classes.values()):
        _collect(named, classes)
    return Declared(annotation is not Any, classes)


def _enclosed_classes(function: object) -> Iterator[type]:
    """Yields the classes in a function's closure. A class defined inside the handler cannot be found in a
    module.
    """
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):
            if isinstance(cell.cell_contents, type):
                yield cell.cell_contents


def _return_type(function: object, classes: dict[str, type]) -> Any:
    """Returns the annotation, or Any if it is missing or uses a name that is only imported for type checking."""
    with suppress(Exception):
        annotation = getattr(function, "__annotations__", {}).get("return", Any)
        if not isinstance(annotation, str):
            return annotation
        alone = types.SimpleNamespace(__annotations__={"return": annotation})
        names = getattr(inspect.unwrap(typing.cast(Any, function)), "__globals__", {})
        return typing.get_type_hints(alone, names, classes)["return"]
    return Any


def _refused_class(annotation: Any) -> type | None:
    """Returns a class in the annotation that makes every such result impossible to store, or None."""
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        refused = [_refused_class(member) for member in arguments if member is not type(None)]
        return refused[0] if all(refused) else None
    if origin in (list, tuple, set, frozenset, dict):
        return next(filter(None, map(_refused_class, arguments)), None)
    # An abstract class or a protocol has a metaclass, and says little about its instances.
    if origin or type(annotation) is not type or annotation is object:
        return None
    return None if any(map(can_keep, [annotation, *type.__subclasses__(annotation)])) else annotation


def _collect(annotation: Any, classes: dict[str, type]) -> None:
    """Adds the classes that an annotation names, and those of their fields."""
    pending = [annotation]
    seen = set()
    for named in pending:
        pending += [*typing.get_args(named), *filter(None, [typing.get_origin(named)])]
        if isinstance(named, type) and not typing.get_origin(named) and named not in seen:
            seen.add(named)
            classes[named.__name__] = named
            if is_model(named):
                pending += [field.annotation for field in getattr(named, "model_fields", {}).values()]
            elif dataclasses.is_dataclass(named):
                pending += [field.type for field in dataclasses.fields(named)]
