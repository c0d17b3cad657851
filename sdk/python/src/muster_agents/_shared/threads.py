"""Calls between blocking code and an event loop."""

import asyncio
import contextvars
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from concurrent import futures
from typing import TypeVar

T = TypeVar("T")


def run_into_future(result: futures.Future[T], function: Callable[[], T]) -> None:
    if result.set_running_or_notify_cancel():
        try:
            result.set_result(function())
        except StopIteration:
            # An asyncio future rejects StopIteration, and would then never resolve.
            result.set_exception(RuntimeError("the function raised StopIteration"))
        except BaseException as error:
            result.set_exception(error)


def start_thread(function: Callable[[], T]) -> futures.Future[T]:
    """Starts a function in a new daemon thread, with the caller's context variables."""
    result: futures.Future[T] = futures.Future()
    threading.Thread(
        target=contextvars.copy_context().run, args=(run_into_future, result, function), daemon=True
    ).start()
    return result


async def in_thread(function: Callable[[], T], on_exit: Callable[[], None] = lambda: None) -> T:
    """Runs a function in a new daemon thread.

    `asyncio.to_thread` would not work here, because a worker may run more tasks than its thread pool has
    threads. The pool's threads would also keep the process from exiting.
    """
    result = start_thread(function)
    result.add_done_callback(lambda _: on_exit())
    return await asyncio.wrap_future(result)


def result_of(future: futures.Future[T]) -> T:
    try:
        return future.result()
    except futures.CancelledError:
        # The caller's `except Exception` blocks would catch `futures.CancelledError`. Raise
        # `asyncio.CancelledError` instead, which those blocks do not catch.
        raise asyncio.CancelledError from None
    finally:
        future.cancel()


def block_on(loop: asyncio.AbstractEventLoop, awaitable: Awaitable[T]) -> T:
    async def wait() -> T:
        return await awaitable

    if asyncio._get_running_loop() is loop:
        raise RuntimeError(
            "this synchronous method would block the event loop: await the async method of the task instead"
        )
    return result_of(asyncio.run_coroutine_threadsafe(wait(), loop))


def iterate_on(loop: asyncio.AbstractEventLoop, items: AsyncGenerator[T, None]) -> Iterator[T]:
    """Iterates an async generator from another thread. If the caller stops early, the loop closes the generator."""

    async def next_item() -> T | None:
        return await anext(items, None)

    while (item := block_on(loop, next_item())) is not None:
        yield item
