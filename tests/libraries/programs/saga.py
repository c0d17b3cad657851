"""An order and its undos, against the shop in ../lib/shop.mjs. ../lib/saga.mjs describes the arguments."""

import json
import socket
import sys

from muster_agents import Step, SyncTask, Task, Worker

settings = json.loads(sys.argv[1])
worker = Worker(strict=True)


def ask_shop(**request: object) -> object:
    with socket.create_connection(("127.0.0.1", settings["port"])) as connection:
        connection.sendall(json.dumps(request).encode() + b"\n")
        reply = json.loads(connection.makefile().readline())
    if "error" in reply:
        raise ConnectionError(reply["error"])
    return reply["receipt"]


def perform(task: SyncTask, action: str) -> object:
    return ask_shop(action=action, order=task.text, task=task.id, key=task.idempotency_key())


async def order(task: Task) -> list[object]:
    blocking = task.blocking()
    return [
        await task.step(Step("charge", undo="refund"), perform, blocking, "charge"),
        await task.step(Step("reserve", undo="release"), perform, blocking, "reserve"),
        await task.step(Step("ship", retries=5, backoff=0.001, undo="recall"), perform, blocking, "ship"),
    ]


def add_undo(action: str) -> None:
    @worker.task(action, slots=settings["slots"])
    async def undo(task: Task) -> None:
        undoing = task.undoing
        await task.step(action, ask_shop, action=action, key=undoing.key, receipt=undoing.result)


if settings["role"] == "orders":
    worker.task("order", slots=settings["slots"])(order)
else:
    for name in ("refund", "release", "recall"):
        add_undo(name)
worker.run()
