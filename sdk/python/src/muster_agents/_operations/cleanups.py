"""Implements `task.defer`, which registers a cleanup.

A *cleanup* is a separate task that the server submits when this task ends, for example to release a resource.
The handler can unregister a cleanup with `withdraw`.
"""

from dataclasses import dataclass
from typing import Any, Literal, get_args

from .._attempt.attempt import Attempt
from .._rest.api import path_of
from .._rest.submissions import task_request
from .._shared import warnings
from .._shared.class_paths import pin_class_paths
from .._shared.encoding import checked_depth, checked_json
from .._shared.errors import Fatal, refusals_as_fatal
from .._shared.threads import block_on
from .._shared.values import Object, digest
from .._typed.task_type import Typed, encode_input, resolve
from .background import has_step_record, run_once
from .child_options import as_recorded
from .meters import exempt_from_budget
from .steps import Step

CleanupCondition = Literal["always", "unsuccessful"]
"""Specifies when a cleanup task runs.

With `when="unsuccessful"`, the cleanup runs only if the task that registered it fails or is cancelled.
"""


@dataclass(frozen=True)
class TaskOutcome:
    """Describes how a task ended.

    A task can call `defer` to register a cleanup task. The handler of the cleanup task then reads `task.outcome` to
    find out how the original task ended.
    """

    task_id: str
    status: Literal["completed", "failed", "cancelled"]
    output: Any
    """The result of the original task. If that task's content was deleted, both `output` and `error` are None."""
    error: Any


class Cleanup:
    """A cleanup task that was registered with `Task.defer`."""

    def __init__(self, attempt: Attempt, capability: str, id: str) -> None:
        """:meta private:"""
        self.id = id
        self._attempt = attempt
        self._capability = capability

    async def withdraw(self) -> None:
        """Prevents the cleanup from running."""
        step = Step(f"withdraw {self._capability}", id=self.id)
        await _request_in_step(self._attempt, step, "cleanups/withdraw", {"id": self.id})


class SyncCleanup:
    """A cleanup task that was registered with `SyncTask.defer`."""

    def __init__(self, cleanup: Cleanup) -> None:
        """:meta private:"""
        self.id = cleanup.id
        self._cleanup = cleanup

    def withdraw(self) -> None:
        """Prevents the cleanup from running."""
        block_on(self._cleanup._attempt.loop, self._cleanup.withdraw())


def outcome_of(attempt: Attempt) -> TaskOutcome | None:
    if not (outcome := attempt.task.get("outcome")):
        return None
    return TaskOutcome(outcome["task_id"], outcome["status"], outcome.get("output"), outcome.get("error"))


async def defer(attempt: Attempt, target: "str | Typed", raw_input: Any, when: CleanupCondition) -> Cleanup:
    if when not in get_args(CleanupCondition):
        raise Fatal(f'`when` must be "always" or "unsuccessful", not {when!r}')

    capability, task_type = resolve(target)
    encoded = (
        encode_input(task_type, raw_input) if task_type else checked_json("a cleanup's input", raw_input)
    )
    encoded = checked_depth("a cleanup's input", encoded)
    input = task_request(capability, encoded, {}, is_typed=bool(task_type)).get("input")

    # Use the input in the step's id, so that different inputs register different cleanups. For example, a
    # step may create a resource, fail, and create another resource in its next try. Each resource then gets
    # its own cleanup.
    def step_for(input: Any) -> Step:
        return Step(f"defer {capability}", id=digest([input, when]))

    _, input = as_recorded(attempt, None, input, lambda _, input: has_step_record(attempt, step_for(input)))
    id = await _request_in_step(
        attempt, step_for(input), "cleanups", {"capability": capability, "input": input, "when": when}
    )
    _warn_if_withdrawn(attempt, capability, id)
    return Cleanup(attempt, capability, id)


def _warn_if_withdrawn(attempt: Attempt, capability: str, id: str) -> None:
    """Warns if a retried step registers a cleanup that the same step withdrew in an earlier try.

    The cleanup stays withdrawn, even though the step may have created the resource again. Restoring the
    cleanup would be unsafe, because the handler withdrew it on purpose.
    """
    scope = attempt.scope()
    # The caller is inside a step, and an earlier try of that step recorded a `withdraw` of this cleanup.
    if scope.parent and attempt.replay.records.with_stem(f"{scope.key}/step:withdraw {capability}@{id}"):
        attempt.warn(warnings.cleanup_withdrawn(capability))
        attempt.raise_if_ended()


async def _request_in_step(attempt: Attempt, step: Step, route: str, fields: Object) -> Any:
    async def send() -> Any:
        body = {**fields, "attempt": attempt.number, "step": attempt.scope().key}
        with attempt.end_if_claim_lost():
            path = f"{path_of('tasks', attempt.task['id'])}/{route}"
            return (await attempt.api.request("POST", path, body)).get("id")
        raise attempt.stop.interruption()

    with refusals_as_fatal(), exempt_from_budget():
        return await run_once(attempt, step, send)


pin_class_paths(__name__, "muster_agents._cleanups")
