"""Fails a task whose handler makes a programming mistake, such as a misspelt option, unless an earlier attempt has
already passed that point.

A task that was parked before its code or the library changed can therefore still replay.
"""

from collections.abc import Collection, Mapping
from typing import Any

from .._replay.records import STARTED_PREFIX, Record
from .._shared.errors import Fatal, RejectedOption
from .._shared.option_names import check_option_names
from .attempt import Attempt


def _is_catching_up(attempt: Attempt) -> bool:
    """Returns whether the caller's scope, or a scope around it, has a record that the replay has yet to reach."""
    replay = attempt.replay

    def is_ahead(record: Record) -> bool:
        return not (
            replay.has_reached(record["key"])
            or record.get("left_behind")
            or record["key"].startswith(STARTED_PREFIX)
            or record["kind"] == "message"
            or record["status"] == "pending"
        )

    # `attempt.scope()` is not used, because it fails in a LangGraph node.
    context = attempt.own_context()
    scope = context.scope if context else replay.root
    return any(is_ahead(record) for outer in scope.path for record in replay.records.children_of(outer.key))


def fail_if_new(attempt: Attempt, error: Fatal) -> None:
    """Fails the task with the error, unless the replay is catching up. Any thread may call this.

    The task fails even if the handler catches errors. Otherwise the handler could go on, and its replay would then
    make the call that this attempt has rejected.
    """
    attempt.raise_if_ended()
    if _is_catching_up(attempt):
        return

    if not attempt.is_own_thread():
        attempt.loop.call_soon_threadsafe(attempt.fail_with, error)
        raise error
    attempt.fail_with(error)
    attempt.raise_if_ended()


def check_options(attempt: Attempt, subject: str, options: Mapping[str, Any], known: Collection[str]) -> None:
    """Like `check_option_names`, for a call in a handler."""
    try:
        check_option_names(subject, options, known)
    except RejectedOption as error:
        fail_if_new(attempt, error)
