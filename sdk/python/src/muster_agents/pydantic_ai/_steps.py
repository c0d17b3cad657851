"""The steps of one run of a pydantic-ai agent, and which of them the next try repeats."""

import json
from collections.abc import Awaitable, Callable
from typing import Any, NoReturn, TypedDict

from pydantic import ConfigDict, TypeAdapter
from pydantic_ai import RunUsage
from pydantic_ai.durable_exec import CallToolResult
from pydantic_core import PydanticSerializationError

from .._replay.digests import digest_of_arguments
from .._replay.records import RecordChanges
from .._replay.scope import Scope
from .._shared.errors import Fatal, ReplayDiverged, make_fatal
from .._worker.task import Task


class StepResult(TypedDict, total=False):
    """What a run's steps record. The fields of type `Any` come from a `Codec`."""

    shown: bool
    usage: Any
    changed: dict[str, str]
    # For a model request.
    response: Any
    tools: list[str]
    # For a tool or another function.
    result: Any
    # For an output function, which has at most one of these.
    value: RecordChanges
    feedback: Any
    error: Any


class Codec:
    """Turns one of pydantic-ai's types into JSON, and back."""

    def __init__(self, kind: Any) -> None:
        config = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64", defer_build=True)
        # In a list, since an adapter takes no settings for a dataclass itself.
        self._adapter: TypeAdapter[list[Any]] = TypeAdapter(list[kind], config=config)

    def dump(self, value: Any) -> Any:
        try:
            # A model gets a tool's result under its aliases.
            return json.loads(self._adapter.dump_json([value], by_alias=True))[0]
        except PydanticSerializationError as error:
            raise Fatal(f"a result must be JSON: {error}") from None

    def load(self, recorded: Any) -> Any:
        return self._adapter.validate_python([recorded])[0]


CALL_RESULT = Codec(CallToolResult)
USAGE = Codec(RunUsage)


class Steps:
    def __init__(self, task: Task, identity: list[object]) -> None:
        """`identity` tells the run from others that are under way at once."""
        self.task = task
        # Whether the last response was recorded by a library that made no steps of output functions.
        self.is_of_older_library = False
        self.identity = digest_of_arguments((identity,), {})
        self._requests = 0
        # From the first response on after which no tool has finished and nobody was asked.
        self._repeatable: list[Scope] = []
        self._errors: list[Exception] = []

    async def request(self, work: Callable[[], Awaitable[Any]]) -> Any:
        self._requests += 1
        return await self.run("model", work)

    async def run(self, name: str, work: Callable[[], Awaitable[Any]], *about: object) -> Any:
        async def identified(*_arguments: object) -> Any:
            return await work()

        try:
            result = await self.task.step(name, identified, self.identity, self._requests, *about)
        except Exception as error:
            self._errors.append(error)
            raise
        replay = self.task._attempt.replay
        scope = replay.failures.last_ended
        if not scope or replay.records.inside(scope.key):
            self.note_progress()
        elif self._repeatable or name == "model":
            self._repeatable.append(scope)
        return result

    def diverge(self, message: str) -> NoReturn:
        """Fails the task, even if one of the agent's hooks handles errors."""
        error = ReplayDiverged(message)
        self.task._attempt.fail_with(error)
        raise error

    def was_begun_by_older_library(self) -> bool:
        records = self.task._attempt.replay.records.all()
        return any(it.get("name") == "model" and "digest" not in it for it in records)

    def note_progress(self) -> None:
        """Something has happened that would happen again if the model were asked again for its responses so far."""
        self._repeatable.clear()

    def reject_responses(self, error: Exception) -> None:
        """The agent has given up on the model's responses, and a replay of those would end in the same way."""
        if error in self._errors:
            # The step that has raised it runs again anyway.
            return
        if not self._repeatable:
            make_fatal(error)
        for scope in self._repeatable:
            self.task._attempt.replay.failures.blame(scope, error)
