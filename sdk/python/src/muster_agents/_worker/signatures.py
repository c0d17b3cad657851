"""Reads the types that a handler declares in its signature.

A *capability* is the name of a kind of task that an agent can run. A `TaskType` pairs a capability with the
types of its input and output.
"""

import collections.abc
import dataclasses
import functools
import inspect
import types
import typing
from collections.abc import Callable
from typing import Any

from .._attempt.attempt import log
from .._shared.encoding import is_model
from .._typed.task_type import TaskType

_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
_WITH_RESULT = (collections.abc.Awaitable, collections.abc.Coroutine, collections.abc.Generator)
_WITHOUT_RESULT = (
    collections.abc.AsyncGenerator,
    collections.abc.AsyncIterable,
    collections.abc.AsyncIterator,
    collections.abc.Iterable,
    collections.abc.Iterator,
)


def declared_type(capability: str, handler: Callable[..., Any]) -> TaskType | None:
    """Returns the input and output types that a handler declares.

    Returns None if the handler has no required second parameter, which would receive the input.
    """
    # Whether the handler takes an input depends on its outermost decorator's signature. The inner function
    # may have a second parameter that the decorator fills in itself.
    outer = _input_parameter(handler, follow_wrapped=False)
    inner = _input_parameter(handler, follow_wrapped=True)
    if outer is None:
        if inner and _may_be_passed_on(handler, inner):
            log.warning(
                "The handler of %r will be called without its input. The handler's decorator uses "
                "*args, so the library cannot see the parameter %r. To declare the input explicitly, "
                "pass a TaskType to worker.task.",
                capability,
                inner.name,
            )
        return None

    input = _resolve_annotation(handler, (inner or outer).annotation, f"the input of {capability!r}")
    output = _resolve_annotation(
        handler, inspect.signature(handler).return_annotation, f"the output of {capability!r}"
    )
    origin = typing.get_origin(output) or output
    arguments = typing.get_args(output)
    if origin in _WITH_RESULT + _WITHOUT_RESULT:
        output = arguments[-1] if arguments and origin in _WITH_RESULT else Any
    return TaskType(capability, input, output)


def check_takes_input(capability: str, handler: Callable[..., Any]) -> None:
    try:
        inspect.signature(handler, follow_wrapped=False).bind("task", "input")
    except TypeError:
        raise TypeError(
            f"the handler of {capability!r} must accept two arguments: the task and its input"
        ) from None


def _parameters(handler: Callable[..., Any], follow_wrapped: bool) -> list[inspect.Parameter]:
    try:
        return list(inspect.signature(handler, follow_wrapped=follow_wrapped).parameters.values())
    except (TypeError, ValueError, NameError):
        return []


def _input_parameter(handler: Callable[..., Any], follow_wrapped: bool) -> inspect.Parameter | None:
    for second in _parameters(handler, follow_wrapped)[1:2]:
        if second.kind in _POSITIONAL and second.default is second.empty:
            return second
    return None


def _may_be_passed_on(handler: Callable[..., Any], parameter: inspect.Parameter) -> bool:
    declared = parameter.annotation
    is_like_input = isinstance(declared, str) or is_model(declared) or dataclasses.is_dataclass(declared)
    return is_like_input and any(other.kind is other.VAR_POSITIONAL for other in _parameters(handler, False))


def _resolve_annotation(handler: Any, annotation: Any, what: str) -> Any:
    """Resolves one annotation of the handler.

    Resolving all of the handler's annotations at once could fail, because the type of the task parameter may
    be imported only for type checking.
    """
    if annotation is inspect.Parameter.empty:
        return Any

    while isinstance(handler, functools.partial):
        handler = handler.func
    function = inspect.unwrap(handler)
    global_names = getattr(function if inspect.isroutine(function) else function.__call__, "__globals__", {})

    try:
        annotated = types.SimpleNamespace(__annotations__={"value": annotation})
        return typing.get_type_hints(annotated, global_names, include_extras=True)["value"]
    except (NameError, AttributeError) as error:
        raise TypeError(
            f"{what} cannot be validated: {error}. Import the type at run time, or pass a TaskType to "
            "worker.task"
        ) from None
