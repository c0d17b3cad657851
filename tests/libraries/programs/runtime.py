"""A worker whose handlers use SystemExit, threads and child processes."""

import asyncio
import contextvars
import multiprocessing
import sys
import threading
import time
from collections.abc import Awaitable, Callable

from muster_agents import Call, SyncTask, Task, Worker

worker = Worker()
current_call: contextvars.ContextVar[str] = contextvars.ContextVar("current_call")


@worker.middleware
async def without_return(call: Call, next: Callable[[], Awaitable[object]]) -> None:
    current_call.set(call.name)
    await next()


@worker.task("context")
def context(task: SyncTask) -> list[str]:
    return [task.step("inner", current_call.get), current_call.get()]


@worker.task("exit in a thread")
def exit_in_thread(task: SyncTask) -> None:
    task.step("lint", lambda: sys.exit(2))


@worker.task("exit in a branch")
async def exit_in_branch(task: Task) -> None:
    async def branch() -> None:
        sys.exit(2)

    await asyncio.gather(branch())


def write_in_thread(task: SyncTask, text: str) -> None:
    thread = threading.Thread(target=task.write, args=[text])
    if task.text == "with context":
        thread = threading.Thread(target=contextvars.copy_context().run, args=[task.write, text])
    thread.start()
    thread.join()


@worker.task("reader", slots=1)
def reader(task: SyncTask) -> None:
    task.step("shell", write_in_thread, task, "a")
    task.approve("Go on?")
    task.write("b")


@worker.task("parallel readers")
async def parallel_readers(task: Task) -> None:
    both = threading.Barrier(2)

    def shell() -> None:
        both.wait()
        write_in_thread(task.blocking(), "a")

    await asyncio.gather(task.step("one", shell), task.step("two", shell))


@worker.task("children")
def children(task: SyncTask) -> list[int | None]:
    fork, spawn = multiprocessing.get_context("fork"), multiprocessing.get_context("spawn")
    processes = [
        fork.Process(target=time.sleep, args=[60]),
        fork.Process(target=task.write, args=["a"]),
        spawn.Process(target=sys.exit, args=[7]),
    ]
    for process in processes:
        process.start()
        if process is processes[0]:
            process.terminate()
        process.join(60)
        process.kill()
    return [process.exitcode for process in processes]


@worker.task("group", slots=1)
async def group(task: Task) -> None:
    async def branch() -> None:
        try:
            await task.approve("Go on?")
        finally:
            await asyncio.sleep(0.05)
            print(f"the branch has unwound: {task.stop_reason}")

    async with asyncio.TaskGroup() as branches:
        branches.create_task(branch())


worker.run()
