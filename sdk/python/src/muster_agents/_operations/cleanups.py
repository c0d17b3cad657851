"""Implements `task.defer`, which registers a cleanup.

A *cleanup* is a separate task that the server submits when this task ends, for example to release a resource.
The handler can unregister a cleanup with `withdraw`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, get_args

from .._attempt.attempt import Attempt
from .._replay.scope import Scope
from .._rest.api import path_of
from .._rest.submissions import task_request
from .._shared.class_paths import pin_class_paths
from .._shared.encoding import checked_depth, checked_json
from .._shared.errors import library_fatal, refusals_as_fatal
from .._shared.threads import block_on
from .._shared.values import Object, digest
from .._typed.task_type import Typed, encode_input, resolve
from .background import has_step_record, run_once
from .child_options import as_recorded
from .meters import exempt_from_budget
from .steps import Step, idempotency_key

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
        await _request_in_step(self._attempt, step, "cleanups/withdraw", {"id": self.id}, lambda *_: True)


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
        raise library_fatal(f'`when` must be "always" or "unsuccessful", not {when!r}')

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
        return Step(f"defer {capability}", id=digest([input, when]), reverses_nothing=True)

    _, input = as_recorded(attempt, None, input, lambda _, input: has_step_record(attempt, step_for(input)))

    def was_withdrawn(step: Scope, id: str) -> bool:
        return bool(attempt.replay.records.with_stem(f"{step.key}/step:withdraw {capability}@{id}"))

    fields = {"capability": capability, "input": input, "when": when}
    id = await _request_in_step(attempt, step_for(input), "cleanups", fields, was_withdrawn)
    return Cleanup(attempt, capability, id)


async def _request_in_step(
    attempt: Attempt, step: Step, route: str, fields: Object, needs_repeat: Callable[[Scope, str], bool]
) -> Any:
    """Sends a request about a cleanup once.

    A new try of an enclosing step may create its resource again, although an earlier try has withdrawn the
    cleanup. So inside a step, a recorded request is sent again if `needs_repeat(enclosing step, id)` holds.
    """

    async def send(record_key: str) -> Any:
        body = {**fields, "attempt": attempt.number, "step": record_key}
        with attempt.end_if_claim_lost():
            path = f"{path_of('tasks', attempt.task['id'])}/{route}"
            return (await attempt.api.request("POST", path, body)).get("id")
        raise attempt.stop.interruption()

    async def record_and_send() -> Any:
        # Taking the key stores the record. So even after a crash, a replay notices a changed input.
        if route == "cleanups":
            await idempotency_key(attempt)
        return await send(attempt.scope().key)

    async def repeat_if_needed(scope: Scope, id: Any) -> None:
        if scope.parent and scope.parent.parent and needs_repeat(scope.parent, id) and not attempt.is_check:
            await send(scope.key)

    with refusals_as_fatal(), exempt_from_budget(attempt):
        return await run_once(
            attempt,
            step,
            record_and_send,
            target=fields.get("capability"),
            on_replayed=repeat_if_needed,
        )


pin_class_paths(__name__, "muster_agents._cleanups")
