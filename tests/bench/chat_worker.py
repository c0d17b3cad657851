"""Answers with 50 tokens a second. Each token is the time at which it was due, in milliseconds."""

import asyncio
import time

from muster_agents import Worker

worker = Worker()


@worker.task("chat", slots=200)
async def chat(task):
    began = time.time()
    for number in range(task.input["tokens"]):
        due = began + number / 50
        await asyncio.sleep(due - time.time())
        await task.write(f"{due * 1000:.0f} ")


@worker.task("cpu")
async def cpu(task):
    return time.process_time() * 1000


worker.run()
