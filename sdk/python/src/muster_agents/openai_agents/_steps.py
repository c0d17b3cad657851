"""Runs the parts of one run of the OpenAI Agents SDK as steps, and records what they change in its context."""

import functools
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from agents import RunContextWrapper
from pydantic_core import to_jsonable_python

from .._replay.records import is_finished
from .._replay.results import Declared, encode_result
from .._shared.errors import Fatal
from .._shared.values import Object, digest
from .._worker.task import Task
from ._context import Change, Snapshot, apply

# A record that has more than the result has the result under this key.
_RESULT = "$result"
# A step that a deploy has removed is never replayed.
_REPLAY_SECONDS_MAX = 1


def as_json(value: Any) -> Any:
    return to_jsonable_python(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings")


def is_recordable(value: Any) -> bool:
    try:
        encode_result("a value", value, Declared(is_exact=True))
    except Fatal:
        return False
    return True


async def call(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """As the SDK calls back: a plain `def` runs in the event loop."""
    result = function(*args, **kwargs)
    return await result if inspect.isawaitable(result) else result


class Steps:
    """`subject` tells this run from others beside it. `caller` is the run that uses this one's agent as a tool."""

    def __init__(self, task: Task, context: Any, subject: Any, caller: "Steps | None" = None) -> None:
        replay = task._attempt.replay
        self.task = task
        self._scope = task._attempt.scope()
        self.is_inside_step = self._scope is not replay.root
        # An older library, which recorded only models and function tools, wrote a checkpoint without digests.
        self.began_in_checkpoint: bool = (
            caller.began_in_checkpoint
            if caller
            else any(record["kind"] == "step" and "digest" not in record for record in replay.records.all())
        )
        self.last_error: Exception | None = None
        # The SDK gives most errors to the model as text. These have to end the run, and its callers' runs.
        self._fatal_errors: list[Fatal] = caller._fatal_errors if caller else []
        context = context.context if isinstance(context, RunContextWrapper) else context
        self._context = None if isinstance(context, Task) or self.began_in_checkpoint else context
        self._run = replay.next_key(self._scope, f"run:{digest(as_json(subject))}")
        self._counts: Counter[tuple[str, object]] = Counter()
        finished = filter(is_finished, replay.records.inside(self._scope.key))
        self._last_recorded_order = max((record.get("order", 0) for record in finished), default=0)

    def fatal(self, message: str) -> Fatal:
        self._fatal_errors.append(error := Fatal(message))
        return error

    def raise_if_fatal(self) -> None:
        if self._fatal_errors:
            raise self._fatal_errors[0]

    async def run(
        self, name: str, work: Callable[[], Awaitable[Any]], id: object = None, notes: Object | None = None
    ) -> Any:
        """`id` tells parallel steps of one name apart. What `work` adds to `notes` is there in a replay too."""
        notes = {} if notes is None else notes
        has_run = False

        async def perform(*_identity: object) -> Object:
            nonlocal has_run
            has_run = True
            await self._await_recorded_changes()
            before = Snapshot(self._context)
            result = await work()
            self.raise_if_fatal()
            if changes := list(before.changes()):
                notes["changes"] = self._checked(name, changes)
            recorded: Object = {_RESULT: result, **notes} if notes or _has_notes(result) else result
            return recorded

        self.raise_if_fatal()
        self._counts[name, id] += 1
        try:
            recorded = await self.task.step(name, perform, self._run, id, self._counts[name, id])
        except Exception as error:
            self.last_error = error
            if isinstance(error, Fatal):
                self._fatal_errors.append(error)
            raise
        if not _has_notes(recorded):
            return recorded
        if not has_run:
            self._apply(name, recorded.get("changes", []))
        notes.update(recorded)
        return notes.pop(_RESULT)

    def callback(self, name: str, function: Any, id_of: Callable[..., object] | None = None) -> Any:
        """A function whose calls are steps. A setting that is no function, such as None or a bool, stays."""
        if not callable(function) or self.began_in_checkpoint:
            return function

        @functools.wraps(function, updated=())
        async def recorded(*args: Any, **kwargs: Any) -> Any:
            work = functools.partial(call, function, *args, **kwargs)
            return await self.run(name, work, id_of and id_of(*args, **kwargs))

        return recorded

    async def _await_recorded_changes(self) -> None:
        """After a crash among parallel steps, those that had ended must not overwrite what this one changes."""
        if self._context is not None:
            await self.task._attempt.changed.until(
                lambda: self._scope.last_order >= self._last_recorded_order, _REPLAY_SECONDS_MAX
            )
            self._last_recorded_order = 0

    def _checked(self, name: str, changes: list[Change]) -> list[Change]:
        for _, path, value in changes:
            if not is_recordable([path, value]):
                raise Fatal(
                    f"step {name!r} stored a value in the context's {_dotted(path)}, but the value cannot be "
                    "serialized for a replay. Store serializable data instead. To make Muster ignore the "
                    "attribute, start its name with an underscore"
                )
        return changes

    def _apply(self, name: str, changes: list[Change]) -> None:
        for change in changes:
            try:
                apply(self._context, change)
            except (AttributeError, LookupError, TypeError, ValueError) as error:
                message = (
                    f"step {name!r} changed the context's {_dotted(change[1])} in an earlier attempt. The replay "
                    "cannot repeat the change, because the context no longer has that field. Create the context "
                    "with the same structure in every attempt"
                )
                raise self.fatal(message) from error


def _has_notes(recorded: Any) -> bool:
    return isinstance(recorded, dict) and _RESULT in recorded


def _dotted(path: list[Any]) -> str:
    return ".".join(map(str, path))
