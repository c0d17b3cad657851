"""A worker that passes a bad value to an operation. ../bad-values.test.mjs has the table."""

import asyncio
from dataclasses import dataclass
from typing import Any

from muster_agents import Fatal, Retry, Step, Task, Worker


@dataclass(init=False)
class Unreadable:
    """Reading its field raises AttributeError, and so does printing it."""

    missing: int


def nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels):
        value = [value]
    return value


CIRCULAR: list[Any] = []
CIRCULAR.append(CIRCULAR)
VALUES = {
    "object": object(),
    "circular": CIRCULAR,
    "unreadable": Unreadable(),
    "bottomless": nested(20_000),
    "deep": nested(100),
    "surrogate": "\ud800",
    "number": float("nan"),
}


def throw(error: Exception, **attributes: Any) -> None:
    vars(error).update(attributes)
    raise error


async def beside_good_call(task: Task, bad: Any) -> None:
    good, failed = await asyncio.gather(
        task.call("echo", 1), task.call("echo", 2, metadata={"bad": bad}), return_exceptions=True
    )
    if good == 1:
        raise failed


OPERATIONS = {
    "write": lambda task, bad: task.write(bad),
    "part": lambda task, bad: task.part({"type": "data", "name": "a", "data": bad}),
    "step result": lambda task, bad: task.step("a", lambda: bad),
    "step argument": lambda task, bad: task.step("a", lambda _: 1, bad),
    "step name": lambda task, bad: task.step(Step(bad, id=bad), int),
    "step timeout": lambda task, bad: task.step(Step("a", timeout=bad), int),
    "step backoff": lambda task, bad: task.step(Step("a", retries=1, backoff=bad), throw, ValueError()),
    "step error": lambda task, bad: task.step("a", throw, ValueError(bad), detail=bad),
    "step user message": lambda task, bad: task.step("a", throw, Fatal("no", user_message=bad)),
    "step retry delay": lambda task, bad: task.step(Step("a", retries=1), lambda: throw(Retry(bad))),
    "race result": lambda task, bad: task.race(a=lambda: bad),
    "call input": lambda task, bad: task.call("echo", [bad]),
    "call option": lambda task, bad: task.call("echo", 1, metadata={"bad": bad}),
    "call target": lambda task, bad: task.call(bad, 1),
    "call beside another": beside_good_call,
    "map input": lambda task, bad: anext(task.map("echo", [[bad]])),
    "map option": lambda task, bad: anext(task.map("echo", [1], metadata={"bad": bad})),
    "start input": lambda task, bad: task.start("echo", [bad]),
    "start option": lambda task, bad: task.start("echo", 1, metadata={"bad": bad}),
    "post input": lambda task, bad: task.post(bad, target="echo"),
    "post option": lambda task, bad: task.post("a", target="echo", metadata={"bad": bad}),
    "schedule input": lambda task, bad: task.schedule("a", "echo", [bad], cron="0 0 1 1 *"),
    "schedule option": lambda task, bad: task.schedule(
        "a", "echo", "a", cron="0 0 1 1 *", metadata={"bad": bad}
    ),
    "schedule name": lambda task, bad: task.delete_schedule(bad),
    "title": lambda task, bad: task.set_title(bad),
    "approve prompt": lambda task, bad: task.approve(bad),
    "ask default": lambda task, bad: task.ask("a", default=bad),
    "ask timeout": lambda task, bad: task.ask("a", timeout=bad),
    "sleep": lambda task, bad: task.sleep(bad),
    "receive name": lambda task, bad: task.receive(bad),
    "receive timeout": lambda task, bad: task.receive("a", timeout=bad),
    "url name": lambda task, bad: task.url(bad),
    "file data": lambda task, bad: task.file(bad, "a.txt"),
    "file name": lambda task, bad: task.upload("a", bad),
    "use": lambda task, bad: task.use(cost=bad),
    "acquire": lambda task, bad: task.acquire(cost=bad),
    "keep state": lambda task, bad: asyncio.sleep(0, task.keep(bad)),
    "keep name": lambda task, bad: asyncio.sleep(0, task.keep(1, bad)),
}
ENDINGS = {
    "handler result": lambda bad: bad,
    "handler error": lambda bad: throw(Fatal(bad)),
    "handler user message": lambda bad: throw(Fatal("no", user_message=bad)),
}

worker = Worker()
worker.task("echo")(lambda task: task.input)


@worker.task("script")
async def pass_bad_value(task: Task) -> Any:
    [[_, operation, value]] = task.options
    bad = VALUES[value]
    if operation in ENDINGS:
        return ENDINGS[operation](bad)
    run, outcome = OPERATIONS[operation], "accepted"
    try:
        await run(task, bad)
    except Exception:
        outcome = "raised"
    return await task.step("afterwards", str, outcome)


worker.run()
