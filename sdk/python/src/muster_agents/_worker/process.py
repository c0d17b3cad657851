"""Runs a worker as a program: its event loop, its signals, and the processes that its handlers start."""

import asyncio
import functools
import os
import signal
import sys
import threading
import traceback
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

from .._attempt.attempt import current_context
from .._shared.loops import adapt_to_gevent

_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
# How long the asyncio tasks that remain at shutdown have to react to their cancellation.
_CANCEL_SECONDS = 1

# The signal handlers that the program had before the worker replaced them.
_earlier_handlers: dict[int, Any] = {}


class _StepCountingExecutor(ThreadPoolExecutor):
    """Counts a function that a step passes to `asyncio.to_thread` as part of the step.

    Cancelling the step does not stop that function, so the task's cleanups must wait for the function too.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = super().submit(function, *args, **kwargs)
        if (context := current_context.get()) and context.scope.parent and context.attempt.is_own_thread():
            leave = context.attempt.stop.enter_thread(context.scope)
            future.add_done_callback(lambda _: leave())
        return future


def is_imported_by_child() -> bool:
    """Whether `multiprocessing` is importing the main module in a new process, which must not become a worker."""
    module = sys.modules.get("multiprocessing")
    return bool(module and getattr(module.current_process(), "_inheriting", False))


@contextmanager
def stopping_on_signals(stop: Callable[[], None]) -> Iterator[None]:
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if hasattr(os, "register_at_fork"):
        _restore_handlers_after_forks()
    for number in _STOP_SIGNALS:
        _earlier_handlers[number] = signal.signal(number, lambda *_: stop())
    try:
        yield
    finally:
        _restore_handlers()


def _restore_handlers() -> None:
    while _earlier_handlers:
        signal.signal(*_earlier_handlers.popitem())


@functools.cache
def _restore_handlers_after_forks() -> None:
    """Gives forked children the program's original signal handlers.

    The signals are blocked during the fork. Otherwise, a child that is terminated right after the fork would
    still run the worker's signal handler.
    """
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    os.register_at_fork(after_in_child=_restore_handlers)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


def run_loop(main: Coroutine[Any, Any, None]) -> None:
    """Runs `main` like `asyncio.run`, with two differences.

    A task handler cannot stop the loop by raising `SystemExit`. It also cannot keep the loop running forever
    by ignoring cancellation.
    """
    if asyncio._get_running_loop():
        main.close()
        raise RuntimeError("worker.run() cannot be called in an event loop: use `await worker.serve()`")
    adapt_to_gevent()
    with closing(asyncio.new_event_loop()) as loop:
        loop.set_default_executor(_StepCountingExecutor(thread_name_prefix="asyncio"))
        try:
            run_in_loop(loop, main)
        finally:
            generators = loop.create_task(loop.shutdown_asyncgens())
            _run_until_done(loop, loop.create_task(asyncio.wait([generators], timeout=_CANCEL_SECONDS)))


def run_in_loop(loop: asyncio.AbstractEventLoop, main: Coroutine[Any, Any, None]) -> None:
    """Runs `main`, cancels the tasks that it leaves behind, and keeps the loop open."""
    asyncio.set_event_loop(loop)
    serving = loop.create_task(main)
    try:
        _run_until_done(loop, serving)
    finally:
        # If the loop was stopped while `main` was still running, cancel `main` and wait for it. The worker
        # then returns its tasks to the queue.
        if serving.cancel():
            _run_until_done(loop, loop.create_task(asyncio.wait([serving])))
        _run_until_done(loop, loop.create_task(_cancel_other_tasks()))
        asyncio.set_event_loop(None)


def _run_until_done(loop: asyncio.AbstractEventLoop, task: asyncio.Task[Any]) -> None:
    while True:
        try:
            loop.run_until_complete(task)
            return
        except SystemExit as error:
            # A handler's asyncio task raised `SystemExit`. That task passes the exception on to the handler,
            # so the loop can keep running.
            if not _is_from_handler(error):
                raise


def _is_from_handler(error: SystemExit) -> bool:
    """Returns whether the error was raised in an asyncio task that belongs to a task handler.

    For example, this is false for an error that a signal handler raised.
    """
    owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_tb(error.__traceback__))
    handle = next((owner for owner in owners if isinstance(owner, asyncio.Handle)), None)
    return bool(getattr(handle, "_context", {}).get(current_context))


async def _cancel_other_tasks() -> None:
    if others := [task for task in asyncio.all_tasks() - {asyncio.current_task()} if task and task.cancel()]:
        await asyncio.wait(others, timeout=_CANCEL_SECONDS)
