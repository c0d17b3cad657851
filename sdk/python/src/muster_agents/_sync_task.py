"""The task that a plain `def` handler gets in its thread."""

import asyncio
import contextvars
import functools
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from typing import Any

from ._attempt import Attempt
from ._history import History
from ._task import P, Respondent, T, Task, TaskFields
from ._threads import block_on, iterate_on, result_of, run_into
from ._values import Duration, Object


class SyncTask(TaskFields):
    """A blocking `Task`. Once it is cancelled or parked, its methods raise `asyncio.CancelledError`."""

    def __init__(self, attempt: Attempt) -> None:
        super().__init__(attempt)
        self._task = Task(attempt)
        self._loop = asyncio.get_running_loop()

    def write(self, text: str) -> None:
        block_on(self._loop, self._task.write(text))

    def part(self, part: Object) -> None:
        block_on(self._loop, self._task.part(part))

    def history(self) -> History:
        return block_on(self._loop, self._task.history())

    def step(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Runs the function in the handler's own thread, to which a database connection may be bound."""
        call = functools.partial(function, *args, **kwargs)
        context: Future[Any] = Future()
        result: Future[T] = Future()

        async def request_call() -> T:
            context.set_result(contextvars.copy_context())
            return await asyncio.wrap_future(result)

        step: Future[T] = asyncio.run_coroutine_threadsafe(self._task.step(name, request_call), self._loop)
        wait([context, step], return_when=FIRST_COMPLETED)
        if context.done():
            context.result().run(run_into, result, call)
        return result_of(step)

    def approve(
        self,
        prompt: str,
        id: str | None = None,
        to: Respondent | None = None,
        *,
        call: str | None = None,
        default: bool | None = None,
        timeout: Duration | None = None,
    ) -> bool:
        return block_on(
            self._loop, self._task.approve(prompt, id, to, call=call, default=default, timeout=timeout)
        )

    def ask(
        self,
        prompt: str,
        id: str | None = None,
        to: Respondent | None = None,
        schema: Object | None = None,
        default: Any = ...,
        *,
        timeout: Duration | None = None,
    ) -> Any:
        return block_on(self._loop, self._task.ask(prompt, id, to, schema, default, timeout=timeout))

    def call(self, target: str, input: Any = None, *, id: str | None = None, **fields: Any) -> Any:
        return block_on(self._loop, self._task.call(target, input, id=id, **fields))

    def sleep(self, duration: Duration) -> None:
        block_on(self._loop, self._task.sleep(duration))

    def messages(self, *, wait: bool = True) -> Iterator[str]:
        return iterate_on(self._loop, self._task.messages(wait=wait))
