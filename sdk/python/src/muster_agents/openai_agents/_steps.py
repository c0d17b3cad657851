"""Runs the model requests, tools and callbacks of one OpenAI Agents SDK run as steps.

A tool may change the run's context object, but a replay skips the tool. Each step therefore also records its
changes to the context, and a replay applies them again.
"""

import functools
import inspect
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

from agents import RunContextWrapper
from pydantic_core import to_jsonable_python

from .._frameworks.context.changes import Roots
from .._frameworks.context.steps import TrackedStep, reach_of
from .._frameworks.uncounted_runs import watching_uncounted_runs
from .._old_records.openai_agents import apply_changes, began_in_checkpoint
from .._operations.steps import Step
from .._replay.records import FORMAT
from .._replay.results import DeclaredType, encode_result
from .._shared.errors import Fatal, library_fatal
from .._shared.values import Object, digest
from .._worker.task import Task

# If a step records more than its result, the result is stored under this key.
_RESULT_KEY = "$result"


def as_json(value: Any) -> Any:
    return to_jsonable_python(value, fallback=str, bytes_mode="base64", inf_nan_mode="strings")


def is_recordable(value: Any) -> bool:
    try:
        encode_result("a value", value, DeclaredType(is_exact=True))
    except Fatal:
        return False
    return True


async def call_maybe_async(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Calls a synchronous or asynchronous function.

    A synchronous function runs directly in the event loop, as it does in the SDK.
    """
    result = function(*args, **kwargs)
    return await result if inspect.isawaitable(result) else result


class Steps:
    """Runs the steps of one run.

    `subject` distinguishes this run from parallel runs. `caller` is the run that uses this run's agent as a
    tool.
    """

    def __init__(self, task: Task, context: Any, subject: Any, caller: "Steps | None" = None) -> None:
        replay = task._attempt.replay
        self.task = task
        self._scope = task._attempt.scope()
        self.is_inside_step = self._scope is not replay.root
        self._has_old_records = replay.records.oldest_format < FORMAT
        # _old_records/openai_agents.py says what such a run must leave out.
        if caller:
            self.began_in_checkpoint: bool = caller.began_in_checkpoint
        else:
            self.began_in_checkpoint = self._has_old_records and began_in_checkpoint(replay.records)

        self.last_error: Exception | None = None
        # The fatal errors of this run's steps. The SDK turns most errors into text for the model, so fatal
        # errors are kept here and raised again later. The list is shared with the calling run, because that
        # run must end too.
        self._fatal_errors: list[Fatal] = caller._fatal_errors if caller else []
        context = context.context if isinstance(context, RunContextWrapper) else context
        self._context = None if isinstance(context, Task) or self.began_in_checkpoint else context
        self._run_key = replay.next_key(self._scope, f"run:{digest(as_json(subject))}")
        self._counts: Counter[tuple[str, object]] = Counter()
        # The SDK's documentation uses a class of any kind as the context.
        reach_of(task._attempt).inspector.treat_as_data(self._context)

    def fatal(self, message: str) -> Fatal:
        error = library_fatal(message)
        self._fatal_errors.append(error)
        return error

    def raise_if_fatal(self) -> None:
        if self._fatal_errors:
            raise self._fatal_errors[0]

    async def run(
        self,
        name: str,
        work: Callable[[], Awaitable[Any]],
        id: object = None,
        extras: Object | None = None,
        code: object = None,
    ) -> Any:
        """Runs `work` as a step. `id` distinguishes parallel steps with the same name.

        Whatever `work` adds to `extras` is recorded with the result, and is restored in a replay. `code` is the
        application's function that `work` calls.
        """
        extras = {} if extras is None else extras
        attempt = self.task._attempt
        # A model does not receive the context.
        contexts = {} if name == "model" else {"context": self._context}
        roots = Roots(contexts, reach_of(attempt).captured_by(code))
        tracked = TrackedStep(attempt, f"the step {name!r}", roots)

        async def perform(*_identity: object) -> Object:
            async with watching_uncounted_runs(self.task._attempt):
                result = await tracked.track(work)
            self.raise_if_fatal()
            recorded: Object = {_RESULT_KEY: result, **extras} if extras or _has_extras(result) else result
            return recorded

        self.raise_if_fatal()
        self._counts[name, id] += 1
        # A model's step waits only for capacity, before its request.
        step = Step(name, repeatable=name == "model")
        try:
            with tracked.restoring():
                recorded = await self.task.step(step, perform, self._run_key, id, self._counts[name, id])
        except Exception as error:
            self.last_error = error
            if isinstance(error, Fatal):
                self._fatal_errors.append(error)
            raise

        if not _has_extras(recorded):
            return recorded
        if self._has_old_records and not tracked.has_run:
            try:
                apply_changes(name, recorded, self._context)
            except Fatal as error:
                self._fatal_errors.append(error)
                raise
        extras.update(recorded)
        return extras.pop(_RESULT_KEY)

    def callback(
        self, name: str, function: Any, id_of: Callable[..., object] | None = None, code: object = None
    ) -> Any:
        """Wraps a function so that each call is a step. A value that is not a function is returned unchanged.

        If `function` only wraps the application's function, pass that one as `code`.
        """
        if not callable(function) or self.began_in_checkpoint:
            return function

        @functools.wraps(function, updated=())
        async def recorded(*args: Any, **kwargs: Any) -> Any:
            work = functools.partial(call_maybe_async, function, *args, **kwargs)
            return await self.run(name, work, id_of and id_of(*args, **kwargs), code=code or function)

        return recorded


def _has_extras(recorded: Any) -> bool:
    return isinstance(recorded, dict) and _RESULT_KEY in recorded
