"""Reads the changes that 0.2.0 recorded for an agent's tools.

Such a change has the field `is_data`. Beside a context's data, it may have the new value of any attribute, of a
buffer, or of one of the handler's variables. A replay went on without a lost change that `is_optional`.
"""

import array
from collections.abc import Iterator, Mapping, Sequence
from types import CellType, FunctionType
from typing import Any, NamedTuple

from .._replay.results import DeclaredType, decode_result
from .._shared.values import Object

_VARIABLE = "variable "
_CELL_VALUE = "cell_contents"
_BUFFER_KEY = "<opaque state>"
_WITH_OBJECTS = DeclaredType(is_exact=True, stored_attributes=vars)


class Update(NamedTuple):
    # The objects along the change's path. The last one is changed.
    owners: list[Any]
    # The `key` unless all items of a list or set are replaced, and the `value` unless the member is deleted.
    member: Object
    buffer: bytes | None
    may_be_shared: bool


def is_old(change: Mapping[str, Any]) -> bool:
    return "is_data" in change


def update_for(change: Mapping[str, Any], roots: Mapping[str, Any], handler: Any) -> Update | str | None:
    """Returns None if there is nothing to do, and the reason if the change cannot be repeated."""
    if "loss" in change:
        return None if change["is_optional"] else str(change["loss"])

    member = {name: decode_result(change[name], _WITH_OBJECTS) for name in ("key", "value") if name in change}
    name, *path = decode_result(change["path"], _WITH_OBJECTS)
    try:
        if name.startswith(_VARIABLE):
            is_cell = [*path, member.get("key")][0] == _CELL_VALUE
            owners = [_variable(name.removeprefix(_VARIABLE).rstrip("'"), roots, handler, is_cell)]
        elif name == "self":
            # This is the object whose hook the step has called.
            owners = [next(root for root in roots.values() if hasattr(root, "on_handoff"))]
        else:
            owners = [roots[name]]
        for key in path:
            owner = owners[-1]
            owners.append(owner[key] if isinstance(owner, dict | Sequence) else getattr(owner, key))
        if "start" in change:
            member["value"] = [*list(owners[-1])[: change["start"]], *member["value"]]
    except (AttributeError, LookupError, StopIteration, TypeError, ValueError):
        return "the replay has no such object"

    buffer = member["value"] if member.get("key") == _BUFFER_KEY else None
    return Update(owners, member, buffer, may_be_shared=not change["is_data"])


def write_buffer(buffer: Any, content: bytes) -> None:
    if isinstance(buffer, bytearray):
        buffer[:] = content
    elif isinstance(buffer, array.array):
        buffer[:] = array.array(buffer.typecode, content)
    else:
        memoryview(buffer).cast("B")[:] = content


def _variable(name: str, roots: Mapping[str, Any], handler: Any, is_cell: bool) -> Any:
    """Returns a variable that a tool has captured, or else one that the handler has passed to a tool's factory."""
    for found_name, cell in _captured_by(list(roots.values())):
        if found_name == name:
            return cell if is_cell else cell.cell_contents

    coroutine = handler.get_coro() if handler and not is_cell else None
    variables: Object = {}
    while frame := getattr(coroutine, "cr_frame", None):
        variables |= frame.f_locals
        coroutine = getattr(coroutine, "cr_await", None)
    return variables[name]


def _captured_by(values: list[Any]) -> Iterator[tuple[str, CellType]]:
    functions = [value for value in values if type(value) is FunctionType]
    for function in functions:
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            yield name, cell
            is_function = cell != CellType() and type(cell.cell_contents) is FunctionType
            if is_function and cell.cell_contents not in functions:
                functions.append(cell.cell_contents)
