"""Checks the options of `task.call`, `task.start` and `task.map`, and finds their records in a retry."""

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from .._attempt.attempt import Attempt
from .._attempt.new_mistakes import check_options, fail_if_new
from .._replay.earlier_ids import with_earlier_ids
from .._shared.errors import RejectedOption
from .._shared.option_names import inapplicable_option
from .._shared.options import TASK_OPTIONS

T = TypeVar("T")


def check_child_options(attempt: Attempt, method: str, options: Mapping[str, Any]) -> None:
    """`key` is rejected, because a replay finds a child by a key that the library generates."""
    parameters = ("id", "inputs", "limit") if method == "map" else ("id", "input")
    check_options(attempt, f"task.{method}()", options, {*TASK_OPTIONS, *parameters})

    if options.get("parent_task_id") not in (None, attempt.task["id"]):
        reason = "a child belongs to the task that creates it"
        fail_if_new(attempt, inapplicable_option("parent_task_id", reason))
    if options.get("key") is None:
        return

    raise RejectedOption(
        f"task.{method}() does not accept `key`, because a child belongs to one parent. A replay never repeats "
        "a child, so you can remove `key`. To share one task between several parents, submit it with a client "
        "and that `key` inside a step",
        "invalid_payload",
        {"field": "key"},
    )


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
