"""Registers the undo of a step, and describes that step to the task that undoes it.

An *undo* is a cleanup task that the server submits if the step's task fails or is cancelled.
"""

import json
from dataclasses import dataclass
from typing import Any

from .._attempt.attempt import Attempt
from .._replay.foreign_records import foreign_record_error
from .._replay.records import Record
from .._replay.results import decode_result
from .._replay.scope import Scope
from .._rest.api import path_of
from .._shared.class_paths import pin_class_paths
from .._shared.errors import MusterError, Unavailable

_UNREACHABLE_PAUSE_MS = 5_000


@dataclass(frozen=True)
class Undoing:
    """Describes the step that a task undoes. The handler that a step names in `undo` reads it from `task.undoing`."""

    step: str
    """The name of the step."""
    key: str
    """The step's idempotency key, which `task.idempotency_key()` returned inside the step."""
    finished: bool
    """True if the step returned a result. Otherwise, the step may or may not have had its effect."""
    result: Any = None
    """The step's result, or None if the step did not finish."""


def _without_date_tag(item: dict[str, Any]) -> Any:
    """Gives a TypeScript `Date` its JSON form. The other tagged values have none."""
    return item["value"] if item.get("$muster") == "Date" else item


def undoing_of(attempt: Attempt) -> Undoing | None:
    if not (undoing := attempt.task.get("outcome", {}).get("undoing")):
        return None
    result = undoing.get("result")
    state: Any = undoing.get("state") or {}
    if not foreign_record_error(state):
        result = decode_result(Record(name=undoing["step"], result=result, state=state))
    elif state.get("tagged"):
        result = json.loads(json.dumps(result), object_hook=_without_date_tag)
    return Undoing(undoing["step"], undoing["key"], undoing["finished"], result)


async def register_undo(attempt: Attempt, scope: Scope, key: str, capability: str) -> None:
    """Registers a step's undo, or ends the attempt, because the step must never run without its undo."""
    body = {"attempt": attempt.number, "step": scope.key, "key": key, "capability": capability}
    try:
        with attempt.end_if_claim_lost():
            await attempt.api.request("POST", f"{path_of('tasks', attempt.task['id'])}/undos", body)
    except MusterError as error:
        name = scope.operation.label
        if isinstance(error, Unavailable):
            attempt.park_for(_UNREACHABLE_PAUSE_MS)
        else:
            attempt.fail_with(MusterError(str(error), error.code, {**error.details, "step": name}))
    attempt.raise_if_ended(scope)


pin_class_paths(__name__, "muster_agents._undos")
