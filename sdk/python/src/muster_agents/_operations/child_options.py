"""Checks the options of `task.call`, `task.start` and `task.map`, and finds their records in a retry."""

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from .._attempt.attempt import Attempt
from .._replay.earlier_ids import with_earlier_ids
from .._shared import warnings
from .._shared.errors import InvalidRequest, make_fatal

T = TypeVar("T")


def check_child_options(attempt: Attempt, method: str, options: Mapping[str, Any]) -> None:
    """Rejects `key`, because a replay finds a child by a key that the library generates."""
    if options.get("parent_task_id") not in (None, attempt.task["id"]):
        attempt.warn(warnings.option_ignored("parent_task_id", "a child belongs to the task that creates it"))
    if options.get("key") is None:
        return

    error = InvalidRequest(
        f"task.{method}() does not accept `key`, because a child belongs to one parent. A replay never repeats "
        "a child, so you can remove `key`. To share one task between several parents, submit it with a client "
        "and that `key` inside a step",
        "invalid_payload",
        {"field": "key"},
    )
    make_fatal(error)
    raise error


def as_recorded(attempt: Attempt, id: Any, input: T, has_record: Callable[[Any, T], object]) -> tuple[Any, T]:
    """Returns the `id` option and the input under which an earlier task of the same work recorded an operation.

    A retry has a new task id. If the handler has put `task.id` into the input, the record has an earlier id
    in its place. Without such a record, the values are returned unchanged.
    """
    candidates = with_earlier_ids(attempt.replay.task_ids, [id and str(id), input])
    if not candidates or has_record(id, input):
        return id, input

    for recorded_id, recorded_input in candidates:
        if has_record(recorded_id, recorded_input):
            return recorded_id, recorded_input
    return id, input
