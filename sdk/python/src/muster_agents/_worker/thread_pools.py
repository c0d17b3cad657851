"""Keeps a handler's file access limited to its task when the handler passes work to a thread pool."""

import concurrent.futures
import functools
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from .._rest.transfers import handler_task_id
from .._shared.context_vars import set_within

# This subclass runs its functions in other interpreters, which share no context variables.
_InterpreterPool = getattr(concurrent.futures, "InterpreterPoolExecutor", ())


@functools.cache
def pass_task_id_to_thread_pools() -> None:
    """Wraps the method that `ThreadPoolExecutor.map` and `loop.run_in_executor` also use.

    Only the task's id is passed on. With the whole context, a step that the function begins would get another key.

    A plain `Thread` gets no id, because it may outlive its handler and work for other tasks.
    """
    submit: Callable[..., Future[Any]] = ThreadPoolExecutor.submit

    @functools.wraps(submit)
    def submit_for_task(
        pool: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Future[Any]:
        if isinstance(pool, _InterpreterPool):
            return submit(pool, function, *args, **kwargs)
        task_id = handler_task_id.get()

        def run() -> Any:
            with set_within(handler_task_id, task_id):
                return function(*args, **kwargs)

        return submit(pool, run)

    ThreadPoolExecutor.submit = submit_for_task  # type: ignore[method-assign, assignment]
