"""Calls a handler, which can be asynchronous or synchronous, and can return a result or yield output."""

import inspect
from collections.abc import Callable, Sequence
from contextlib import aclosing, closing
from dataclasses import dataclass
from typing import Any

from .._attempt.attempt import Attempt
from .._operations.cleanup_notices import log_if_cleanup_has_moved
from .._rest.transfers import handler_task_id
from .._shared.encoding import to_json
from .._shared.errors import ReplayDiverged, TypeMismatch
from .._shared.tracing import handler_span
from .._shared.values import Object
from .._typed.defaults import filled_defaults, read_with_defaults
from .._typed.task_type import TaskType, check_input_is_whole, decode_input, encode_output
from .middleware import Call, Middleware, through_middleware
from .sync_task import SyncTask
from .task import Task

Handler = Callable[..., Any]
"""A function that processes a task.

The return value becomes the result of the task. If the function is a generator, each yielded value is written to the
task's stream.
"""

ON_OFFER = "on:offer"
# The server gives this handler the offers for all capabilities that are not negotiable.
ON_OFFER_FIXED = "on:offer:*"


@dataclass(frozen=True)
class Registration:
    capability: str
    handler: Handler
    # How many tasks of this capability the worker runs at once.
    slots: int
    version: int | None
    # The other handler versions whose unfinished tasks this handler may continue.
    continues: list[int]
    timeout_ms: int | None
    input_schema: Object | None = None
    # The options, such as the price, that the agent declares for this handler in its `handlers` field.
    declared_options: Object | None = None
    # Whether the handler is for messages, votes or offers. Its `capability` then begins with "on:".
    is_trigger: bool = False
    # How long a task is reserved for the worker that last ran it. After that time, any worker may claim the
    # task.
    sticky_ms: int | None = None
    # This is the worker's own list and not a copy, so middleware may be added after the handler.
    middleware: Sequence[Middleware] = ()
    is_strict: bool = False

    @property
    def answers_offers(self) -> bool:
        return self.is_trigger and f"{self.capability}:".startswith(f"{ON_OFFER}:")

    def serves(self, name: str) -> bool:
        """Compares names as the server does: capabilities ignore case, but message types do not."""
        if self.is_trigger and not self.answers_offers:
            return name == self.capability
        return name.strip().lower() == self.capability.strip().lower()


def with_type(handler: Handler, task_type: TaskType) -> Handler:
    """Wraps a handler that takes a task and a typed input, so that it takes only the task."""

    def input_of(task: Task | SyncTask) -> Any:
        if undoing := task.undoing:
            # The type `None` says that the undo does not need the result.
            if not undoing.finished or task_type.input_schema == {"type": "null"}:
                return None
            return decode_input(task_type, to_json(undoing.result))

        records = task._attempt.replay.records
        if len(records) == 0:
            input = decode_input(task_type, task.input)
            check_input_is_whole(task_type, task.input)
            records.input_defaults = filled_defaults(task_type, task.input, input)
            return input

        try:
            return read_with_defaults(task_type, task.input, records.input_defaults)
        except TypeMismatch as error:
            raise ReplayDiverged(f"the input was valid in an earlier attempt, but now {error}") from None

    async def run(task: Task) -> Any:
        result = handler(task, input_of(task))
        return encode_output(task_type, await _finish(result, task))

    def run_in_thread(task: SyncTask) -> Any:
        result = handler(task, input_of(task))
        return encode_output(task_type, _finish_in_thread(result, task))

    return run if _is_async(handler) else run_in_thread


async def call_handler(registration: Registration, attempt: Attempt) -> Any:
    # Each attempt runs in its own asyncio task, so the value needs no reset.
    handler_task_id.set(attempt.task["id"])
    attempt.handler = registration.handler
    attempt.middleware = registration.middleware
    if registration.sticky_ms:
        log_if_cleanup_has_moved(attempt)
    with handler_span(attempt.task):
        if not registration.middleware:
            return await run_handler(registration.handler, attempt)
        call = Call("handler", registration.capability, Task(attempt))
        return await through_middleware(call, lambda: run_handler(registration.handler, attempt))


async def run_handler(handler: Handler, attempt: Attempt) -> Any:
    """Runs a handler.

    This does not open a tracing span, so a wrapper can use it to run the inner handler without creating a
    second span.
    """
    if _is_async(handler):
        return await _finish(handler(Task(attempt)), Task(attempt))
    task = SyncTask(attempt)
    return await attempt.stop.in_thread(lambda: _finish_in_thread(handler(task), task), None)


def _is_async(handler: Handler) -> bool:
    candidates = (handler, inspect.unwrap(handler), type(handler).__call__)
    return any(
        inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate)
        for candidate in candidates
    )


async def _finish(result: Any, task: Task) -> Any:
    if inspect.isawaitable(result):
        result = await result
    if not inspect.isasyncgen(result):
        return result

    item: Any
    async with aclosing(result):
        async for item in result:
            if isinstance(item, dict):
                await task.part(item)
            else:
                await task.write(item)
    return None


def _finish_in_thread(result: Any, task: SyncTask) -> Any:
    if not inspect.isgenerator(result):
        return result
    with closing(result):
        while True:
            try:
                item: Any = next(result)
            except StopIteration as end:
                return end.value
            if isinstance(item, dict):
                task.part(item)
            else:
                task.write(item)
