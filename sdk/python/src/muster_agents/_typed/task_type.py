"""`TaskType`, which declares the input and output types of a kind of task (a *capability*).

A worker and its callers share one `TaskType`. This module uses it to convert inputs and outputs to and from
JSON, and to validate them.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Generic, TypeAlias, overload
from weakref import WeakKeyDictionary

from .._shared.errors import TypeMismatch
from .._shared.values import Object
from .codecs import check_classes, codec_of
from .inputs import data_parts, find_input
from .misspelt_fields import misspelt_fields, optional_field_names
from .shapes import ShapeMismatch
from .undeclared_fields import without_undeclared_fields

if TYPE_CHECKING:
    from typing_extensions import TypeVar

    from .._worker.sync_task import SyncTask
    from .._worker.task import Task

    # These type variables default to `Any`, so that users can write `TaskHandle` instead of
    # `TaskHandle[Any]`.
    Input = TypeVar("Input", default=Any)
    Output = TypeVar("Output", default=Any)
else:
    from typing import TypeVar

    Input = TypeVar("Input")
    Output = TypeVar("Output")


class TaskType(Generic[Input, Output]):
    """Declares the input and output types of a capability, as in `TaskType("refund", Order, Receipt)`.

    Use the same task type in the worker and in its clients. The constructor raises `TypeError` if the library cannot
    validate one of the types.
    """

    @overload
    def __init__(self, capability: str, input: type[Input], output: type[Output]) -> None: ...

    @overload
    def __init__(self: TaskType[Input, None], capability: str, input: type[Input], output: None) -> None: ...

    @overload
    def __init__(self, capability: str, input: type[Input], output: object = ...) -> None: ...

    # This overload is for types that are not classes, such as unions.
    @overload
    def __init__(self, capability: str, input: object, output: object = ...) -> None: ...

    def __init__(self, capability: str, input: object, output: object = Any) -> None:
        if not isinstance(capability, str):
            raise TypeError(
                'the first argument must be the capability name, as in TaskType("refund", Order, Receipt)'
            )
        self.capability = capability
        self._input = codec_of(input, f"the input of {capability!r}")
        self._output = codec_of(output, f"the output of {capability!r}")

    @property
    def input_schema(self) -> Object | None:
        """The JSON Schema of the input, or None if any input is allowed."""
        return self._input.schema or None


Typed: TypeAlias = """(
    TaskType[Input, Output]
    | Callable[[Task, Input], Awaitable[Output]]
    | Callable[[Task, Input], AsyncIterator[object]]
    | Callable[[SyncTask, Input], Output]
)"""
"""A `TaskType`, or a registered handler that has a typed input."""

# Maps each handler to its task types, keyed by capability. The types cannot be stored as an attribute of the
# handler, because a bound method does not accept new attributes.
_TYPES_BY_HANDLER: WeakKeyDictionary[object, dict[str, TaskType]] = WeakKeyDictionary()


def register_handler_type(handler: object, task_type: TaskType) -> None:
    # An unhashable handler cannot be a key, so it is skipped. The handler still works, but callers cannot
    # pass it in place of a capability name.
    with suppress(TypeError):
        _TYPES_BY_HANDLER.setdefault(handler, {})[task_type.capability] = task_type


def resolve(target: str | Typed) -> tuple[str, TaskType | None]:
    """Returns a target's name, and its task type if it has one."""
    if isinstance(target, TaskType):
        return target.capability, target
    if not callable(target):
        return target, None
    found = _TYPES_BY_HANDLER.get(inspect.unwrap(target, stop=_TYPES_BY_HANDLER.__contains__), {})
    if len(found) != 1:
        problem = (
            f"serves {' and '.join(found)}" if found else "is not a registered handler with a typed input"
        )
        raise TypeError(
            f"{getattr(target, '__name__', target)} {problem}: pass a capability name or a TaskType"
        )
    return next(iter(found.items()))


def encode_input(task_type: TaskType, input: Any) -> Any:
    """Converts an input to JSON. Validation is left to the worker, whose version of the type may differ."""
    try:
        encoded = task_type._input.write(input)
        check_classes(task_type._input, input, encoded)
    except (ShapeMismatch, TypeError, ValueError, RecursionError) as error:
        raise _type_mismatch_error(
            "input", error if isinstance(error, ShapeMismatch) else ShapeMismatch((), str(error))
        ) from None

    if field := task_type._input.changed_field(input, encoded):
        raise _type_mismatch_error(
            "input",
            ShapeMismatch(
                (field,),
                "JSON serialization would change this value, so the handler would receive a different value",
            ),
        )
    return encoded


def decode_input(task_type: TaskType, task_input: Any) -> Any:
    try:
        return find_input(task_input, task_type._input.read)
    except ShapeMismatch as mismatch:
        raise _own_input_error(mismatch) from None


def check_input_is_whole(task_type: TaskType, task_input: Any) -> None:
    """Raises `TypeMismatch` if the handler would miss a part of a valid input."""
    if len(data_parts(task_input)) > 1:
        raise _own_input_error(ShapeMismatch((), "the message must have only one `data` part"))

    codec = task_type._input
    if not optional_field_names(codec.schema):
        return

    misspelt = {}
    # The application's validators and serializers run here. Their errors must not fail a task whose input is valid.
    with suppress(Exception):
        sent, _ = find_input(task_input, lambda value: (value, codec.read(value)))
        misspelt = misspelt_fields(codec, sent)
    for path, meant in misspelt.items():
        raise _own_input_error(ShapeMismatch((path,), f'the field is unknown. Did you mean "{meant}"?'))


def encode_output(task_type: TaskType, output: Any) -> Any:
    """Converts an output to JSON. Callers will read that JSON, so the JSON is what gets validated."""
    try:
        encoded = without_undeclared_fields(task_type._output, task_type._output.write(output))
        check_classes(task_type._output, output, encoded)
    except (ShapeMismatch, TypeError, ValueError, RecursionError) as error:
        raise _type_mismatch_error(
            "output", error if isinstance(error, ShapeMismatch) else ShapeMismatch((), str(error))
        ) from None
    return encoded


def decode_output(task_type: TaskType | None, output: Any) -> Any:
    if task_type is None:
        return output
    try:
        return task_type._output.read(output)
    except ShapeMismatch as mismatch:
        # If a child task returns nothing, its result is the text that it wrote. If the declared output type
        # allows None, ignore that text and return None.
        if isinstance(output, str):
            with suppress(ShapeMismatch):
                return task_type._output.read(None)
        raise _type_mismatch_error("output", mismatch) from None


def _own_input_error(mismatch: ShapeMismatch) -> TypeMismatch:
    error = _type_mismatch_error("input", mismatch)
    error.is_own_input = True
    return error


def _type_mismatch_error(side: str, mismatch: ShapeMismatch) -> TypeMismatch:
    location = f" at {mismatch.field}" if mismatch.field else ""
    return TypeMismatch(
        f"the {side} is invalid{location}: {mismatch}", f"invalid_{side}", {"field": mismatch.field}
    )
