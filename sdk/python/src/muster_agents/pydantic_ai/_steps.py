"""Runs the steps of one pydantic-ai run, and decides which model requests to repeat after a failure.

When a failed task runs again (its next *try*), it normally reuses the recorded responses. But if the agent
failed because it rejected those responses, it would only fail in the same way again. In that case the next
try asks the model again, unless a side effect has happened since the model responded.
"""

import json
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn, TypedDict

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import ModelResponse, RunUsage
from pydantic_ai.durable_exec import CallToolResult
from pydantic_core import PydanticSerializationError

from .._frameworks.failures import fail_task
from .._old_records.pydantic_ai import converted_response, has_request_without
from .._operations.steps import Step
from .._replay.digests import digest_of_arguments
from .._replay.records import FORMAT, RecordChanges
from .._replay.scope import Scope
from .._shared.errors import ReplayDiverged, library_fatal, make_fatal
from .._worker.task import Task
from ._timeout import Timeout


class StepResult(TypedDict, total=False):
    """The result that a step records. The fields of type `Any` are encoded by a `Codec`."""

    # Whether the step has written its response or result to the task's stream.
    shown: bool
    usage: Any
    changed: dict[str, str]
    # For a model request.
    response: Any
    tools: list[str]
    # For a tool or another function.
    result: Any
    # The outcome of an output function. At most one of these four fields is set.
    value: RecordChanges
    feedback: Any
    error: Any
    is_unstorable: bool


class Codec:
    """Converts one of pydantic-ai's types to and from JSON."""

    def __init__(self, kind: Any) -> None:
        config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", defer_build=True)
        # `TypeAdapter` accepts no config if its type is a dataclass, so wrap the type in a list.
        self._adapter: TypeAdapter[list[Any]] = TypeAdapter(list[kind], config=config)

    def dump(self, value: Any) -> Any:
        try:
            # Use the fields' aliases as names. The model receives tool results with those names, so the
            # recorded copy must match.
            return json.loads(self._adapter.dump_json([value], by_alias=True))[0]
        except PydanticSerializationError as error:
            raise library_fatal(f"a result must be JSON: {error}") from None

    def load(self, recorded: Any) -> Any:
        return self._adapter.validate_python([recorded])[0]


CALL_RESULT = Codec(CallToolResult)
RESPONSE = Codec(ModelResponse)
USAGE = Codec(RunUsage)


class Steps:
    def __init__(self, task: Task, identity: list[object], timeout: float | None) -> None:
        """`identity` distinguishes the run from others that are in progress at the same time.

        `timeout` is pydantic-ai's option of that name, in seconds.
        """
        self.task = task
        self.has_old_records = task._attempt.replay.records.oldest_format < FORMAT
        # Whether the last response was recorded in an old form, after which the output function is not a step.
        self.is_old_response = False
        self.identity = digest_of_arguments((identity,), {})
        self._request_count = 0
        # The steps that the next try can safely run again. The list starts with a model request, and is
        # cleared whenever a tool finishes or a person is asked.
        self._repeatable: list[Scope] = []
        self._errors: list[Exception] = []
        self.timeout = Timeout(task._attempt, timeout)

    async def request(self, work: Callable[[], Awaitable[Any]]) -> Any:
        self._request_count += 1
        recorded = await self.run("model", work)
        converted = converted_response(recorded) if self.has_old_records else None
        self.is_old_response = converted is not None
        return converted or recorded

    def was_replayed_without(self, name: str) -> bool:
        """Returns whether an earlier attempt sent the next request, but recorded no step `name` before it."""
        attempt = self.task._attempt
        unreached = attempt.replay.recorded_path_of(attempt.scope()).skipped_effects()
        return has_request_without(name, unreached, self.identity, self._request_count)

    async def run(self, name: str, work: Callable[[], Awaitable[Any]], *identity: object) -> Any:
        async def identified(*_arguments: object) -> Any:
            return await self.timeout.limit(work)

        # These steps wait only for capacity, before their request.
        step = Step(name, repeatable=name in ("model", "compaction"))
        try:
            result = await self.task.step(step, identified, self.identity, self._request_count, *identity)
        except Exception as error:
            self._errors.append(error)
            raise

        replay = self.task._attempt.replay
        # `scope` is the step that has just returned. If that step ran other recorded operations, it may have
        # had side effects, so it is not safe to repeat.
        scope = replay.failures.last_ended
        if scope:
            self.timeout.count(scope.key)
        if not scope or replay.records.children_of(scope.key):
            self.mark_unrepeatable()
            return result

        if self._repeatable or name == "model":
            self._repeatable.append(scope)
        return result

    def diverge(self, message: str) -> NoReturn:
        fail_task(self.task._attempt, ReplayDiverged(message))

    def mark_unrepeatable(self) -> None:
        """Keeps the next try from running the earlier steps again.

        Call this after something with a side effect has happened. If the model were asked again, it could
        cause that side effect a second time.
        """
        self._repeatable.clear()

    def reject_responses(self, error: Exception) -> None:
        """Handles the error that the agent raises when it gives up on the model's responses.

        A plain replay would return the same responses. This method therefore makes the next try run the steps
        in `_repeatable` again. If there are no such steps, it makes the error fatal.
        """
        if error in self._errors:
            # The step that raised the error runs again anyway.
            return
        if not self._repeatable:
            make_fatal(error)
        for scope in self._repeatable:
            # Treat the step as the cause of the error, so that the next try runs it again.
            self.task._attempt.replay.failures.blame(scope, error)
