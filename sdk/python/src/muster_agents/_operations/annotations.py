"""Reads the return annotation of a step's function, which determines how the result is stored and restored."""

import dataclasses
import functools
import inspect
import types
import typing
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

from .._replay.results import UNDECLARED, DeclaredType
from .._shared.encoding import is_model, is_storable
from .._shared.errors import library_fatal


def declared_result_type(step: str, function: Callable[..., Any]) -> DeclaredType:
    """Returns the declared result type.

    Fails if that type cannot be stored, so that the error comes before the step has run.
    """
    while isinstance(function, functools.partial):
        function = function.func
    classes = {cls.__name__: cls for cls in _enclosed_classes(function)}
    annotation = function if isinstance(function, type) else _return_type(function, classes)
    if annotation is Any and not classes:
        return UNDECLARED

    # Skip the check for a decorated function. Its wrapper has the annotation of the original function, but
    # may return a different type.
    if not hasattr(function, "__wrapped__") and (unstorable := _unstorable_class(annotation)):
        raise library_fatal(
            f"step {step!r} is declared to return a {unstorable.__name__}, which cannot be serialized: "
            "return plain data instead"
        )

    for item in (annotation, *classes.values()):
        _collect_classes(item, classes)
    return DeclaredType(annotation is not Any, classes)


def _enclosed_classes(function: object) -> Iterator[type]:
    """Yields the classes in a function's closure.

    A class that is defined inside the handler is not an attribute of any module, so it must be looked up
    here.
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
        annotated = types.SimpleNamespace(__annotations__={"return": annotation})
        global_names = getattr(inspect.unwrap(typing.cast(Any, function)), "__globals__", {})
        return typing.get_type_hints(annotated, global_names, classes)["return"]
    return Any


def _unstorable_class(annotation: Any) -> type | None:
    """Returns a class in the annotation whose instances cannot be stored, or None.

    A class is returned only if no value of the annotated type could be stored.
    """
    origin = typing.get_origin(annotation)
    arguments = typing.get_args(annotation)
    if origin in (typing.Union, types.UnionType):
        unstorable = [_unstorable_class(member) for member in arguments if member is not type(None)]
        return unstorable[0] if all(unstorable) else None
    if origin in (list, tuple, set, frozenset, dict):
        return next(filter(None, map(_unstorable_class, arguments)), None)
    # Check only plain classes. An abstract class or a protocol does not tell us whether the actual value can
    # be stored. Both have a metaclass other than `type`, so this condition skips them.
    if origin or type(annotation) is not type or annotation is object:
        return None
    return None if any(map(is_storable, [annotation, *type.__subclasses__(annotation)])) else annotation


def _collect_classes(annotation: Any, classes: dict[str, type]) -> None:
    """Adds the classes that an annotation names, and those of their fields."""
    pending = [annotation]
    seen = set()
    for item in pending:
        pending += [*typing.get_args(item), *filter(None, [typing.get_origin(item)])]
        if isinstance(item, type) and not typing.get_origin(item) and item not in seen:
            seen.add(item)
            classes[item.__name__] = item
            if is_model(item):
                pending += [field.annotation for field in getattr(item, "model_fields", {}).values()]
            elif dataclasses.is_dataclass(item):
                pending += [field.type for field in dataclasses.fields(item)]
