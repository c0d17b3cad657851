"""A seller's worker or a buyer's client for ../load.mjs, which describes both. trader.mjs is the same in TypeScript."""

import asyncio
import json
import sys
from pathlib import Path

from muster_agents import Client, Task, Worker


def report(**line: object) -> None:
    print(json.dumps(line), flush=True)


async def write(task: Task) -> int:
    async def write_part(part: str) -> None:
        report(order=task.input["order"], part=part, key=await task.idempotency_key())
        for number in range(3):
            await task.write(f"{part}{number} ")
            await asyncio.sleep(0.2)

    await task.step("a", write_part, "a")
    await task.sleep(1)
    await task.step("b", write_part, "b")
    return task.input["order"]


def sell() -> None:
    worker = Worker(strict=True)
    worker.task("write", price="1")(write)
    worker.run()


def buy(seller: str, orders_max: int) -> None:
    with Client() as muster:
        for order in range(orders_max):
            if Path("stop").exists():
                return
            task = muster.submit(seller, {"order": order}, capability="write", price="1")
            report(id=task.id, text="".join(task.text_stream()), output=task.result())


if sys.argv[1] == "sell":
    sell()
else:
    buy(sys.argv[2], int(sys.argv[3]))
