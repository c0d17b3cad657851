"""Runs the Python workers of generated markets. ../../scenarios/owners/hosts.mjs describes this program."""

import asyncio
import functools
import json
import logging
import sys
from typing import Any

from muster_agents import Fatal, NoDeal, Task, Worker

Object = dict[str, Any]


def say(settings: Object, type: str, **fields: Any) -> None:
    print(json.dumps({"worker": settings["worker"], "type": type, **fields}), flush=True)


async def buy(settings: Object, task: Task, op: Object) -> None:
    target = op["to"]
    options = dict(op["options"])
    if op.get("discovers"):
        sellers = [agent for agent in await task.discover(options["capability"]) if agent["id"] == target]
        if not sellers:
            say(settings, "unlisted", op=op["id"])
            return
        options["price"] = sellers[0].get("price") or sellers[0]["base_price"]

    price = options.get("price")
    if "haggling" in op:
        terms = dict(op["haggling"])
        if "timeoutMs" in terms:
            terms["timeout"] = terms.pop("timeoutMs") / 1000
        target = await task.negotiate(target, capability=options.pop("capability"), **terms)
        price = target.amount

    say(settings, "priced", op=op["id"], price=price)
    await task.call(target, op["input"], **options)


async def perform(settings: Object, task: Task, op: Object) -> None:
    secret = settings["secret"]
    match op["kind"]:
        case "jot":
            logging.getLogger("app").warning(secret)
            await task.step(op["id"], lambda: secret)
        case "write":
            await task.write(op["id"])
        case "wait":
            await task.receive("go")
        case "ask":
            await task.ask(secret, to="provider")
        case "charge":
            await task.charge(op["amount"])
        case "subtask":
            await task.call(settings["chore"], {**op["input"], "secret": secret})
        case "cleanup":
            await task.defer(settings["chore"], {**op["input"], "secret": secret})
        case "order":
            await buy(settings, task, op)
        case "send":
            await task.send(op["to"], "note", {"op": op["id"]})
        case "vote":
            await task.vote(op["team"], op["id"], ["yes", "no"], timeout=86_400, quorum=0)
        case _:
            raise Fatal("planned")


async def work(settings: Object, task: Task) -> str:
    say(settings, "started", op=task.input["op"], task=task.id)
    for op in task.input["body"]:
        say(settings, "begun", op=op["id"])
        try:
            await perform(settings, task, op)
            say(settings, "returned", op=op["id"])
        except Exception as error:
            if not op.get("isCaught"):
                raise
            code = "no_deal" if isinstance(error, NoDeal) else getattr(error, "code", None)
            say(settings, "raised", op=op["id"], code=code, message=str(error))
    say(settings, "finished", op=task.input["op"])
    return task.input.get("secret", "done")


async def trigger(settings: Object, type: str, task: Task) -> str:
    if type == "offer":
        raise Fatal("planned")
    if type == "note":
        say(settings, "received", op=task.input.get("op"))
    return "yes"


def create_worker(settings: Object) -> Worker:
    worker = Worker(
        settings["url"],
        settings["key"],
        signing_key=settings["seed"],
        drain_timeout=1,
        strict=bool(settings.get("strict")),
    )
    for capability, options in settings["handlers"].items():
        worker.task(capability, **options)(functools.partial(work, settings))
    for type in settings["triggers"]:
        worker.on(type)(functools.partial(trigger, settings, type))
    if settings["unregister"]:
        worker.unregister(*settings["unregister"])
    return worker


async def serve(settings: Object, worker: Worker) -> None:
    try:
        await worker.serve()
        say(settings, "ended")
    except Exception as error:
        say(settings, "ended", message=str(error))


async def main() -> None:
    running: dict[int, tuple[Worker, asyncio.Task[None]]] = {}
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        if "stop" in command:
            worker, _ = running[command["stop"]]
            worker.stop()
        else:
            worker = create_worker(command)
            running[command["worker"]] = (worker, asyncio.create_task(serve(command, worker)))


asyncio.run(main())
