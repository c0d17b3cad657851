"""Records Python values and errors, and checks what a replay makes of them.

The archives have tasks that these cases have begun, so add a new case instead of changing one.
"""

import enum
import json
import os
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from library_values import EVENT, LIBRARY_VALUES, check
from pydantic import BaseModel

import muster_agents as muster
from muster_agents import Fatal, Task, TaskFailed, TaskType, Worker

IS_RECORDING = "RECORDING" in os.environ


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Order:
    colour: Colour
    paid: muster.Event


class Receipt(BaseModel):
    total: Decimal
    cause: Any


class Declined(muster.Conflict):
    pass


VALUES: dict[str, object] = {
    **LIBRARY_VALUES,
    "dataclass": Order(Colour.RED, EVENT),
    "model": Receipt(total=Decimal("40.10"), cause=EVENT),
    "times": [
        datetime(2026, 7, 1, tzinfo=ZoneInfo("Europe/Lisbon")),
        date(2026, 1, 2),
        time(8),
        timedelta(1, 2),
    ],
    "scalars": [2**70, float("inf"), UUID(int=7), Path("a/b"), b"\x00\xff", bytearray(b"a")],
    "collections": [
        (1, 2),
        {3},
        frozenset({4}),
        {(5, 6): 7},
        Counter("aab"),
        OrderedDict(a=1),
        {"$muster": 1},
    ],
    "surrogate": "\ud83d",
}
CLIENT_ERRORS = "MusterError InvalidRequest Unauthorized NotFound Conflict Unavailable TaskFailed Restarted"


def note(task: Task, what: str) -> None:
    print(json.dumps({"task": task.id, "note": what}))


async def make(task: Task, name: str) -> object:
    """The annotation names no class, so a replay has only the stored path to find one by."""
    note(task, name)
    return VALUES[name]


async def results(task: Task) -> list[str]:
    checked = [check(name, await task.step(name, make, task, name), value) for name, value in VALUES.items()]
    # A race records its winner's result, which is an Event that the library has made.
    winner = await task.race(event=task.receive("early"))
    return [*checked, check("race", (type(winner.value), winner.value.body), (muster.Event, "came early"))]


async def arguments(task: Task) -> list[str]:
    async def name_of(value: object) -> str:
        note(task, "name_of")
        return next(name for name, known in VALUES.items() if known is value)

    # In another order, a step finds its own record only by the hash of its arguments.
    names = list(VALUES if IS_RECORDING else reversed(VALUES))
    checked = [check(name, await task.step("name", name_of, VALUES[name]), name) for name in names]
    # A replay fails if the hash of a call's input differs under the same id.
    echoed = await task.call("echo", LIBRARY_VALUES, id="echo")
    return [*sorted(checked), check("call", echoed["Event"]["body"], EVENT.body)]


async def error_of(task: Task, step: str, cause: Exception | Callable[[], Awaitable[object]]) -> Exception:
    async def fail() -> None:
        note(task, "fail")
        if isinstance(cause, Exception):
            raise cause
        await cause()

    try:
        await task.step(step, fail)
    except Exception as error:
        return error
    raise Fatal(f"the step {step} did not fail")


async def errors(task: Task) -> list[str]:
    checked = []
    for raised in [
        *(getattr(muster, name)("refused", "a_code", {"field": "to"}) for name in CLIENT_ERRORS.split()),
        Declined("declined"),
        Fatal("private", user_message="Sorry"),
        muster.Retry(2),
        muster.TimedOut("too slow"),
        FileNotFoundError(2, "No such file", "a.txt"),
    ]:
        name = type(raised).__name__
        error = await error_of(task, name, raised)
        checked.append(check(name, *((type(it), str(it), vars(it)) for it in (error, raised))))
    # The library raises these as private classes, which a handler catches by either of their public bases.
    causes = {
        "child": lambda: task.call("echo", "fail"),
        "mismatch": lambda: task.call(TaskType("echo", input=str, output=int), "text"),
    }
    for name, cause in causes.items():
        error = await error_of(task, name, cause)
        checked.append(check(name, [isinstance(error, base) for base in (TaskFailed, Fatal)], [True, True]))
    return checked


async def state(task: Task) -> list[str]:
    kept = await task.state("values")
    event = {"name": "paid", "body": EVENT.body, "raw": "eyJvcmRlciI6IDd9", "headers": EVENT.headers}
    return [check("kept", [kept["Event"], kept["Winner"]], [event, ["event", event]]), *sorted(kept)]


CASES = {case.__name__: case for case in (results, arguments, errors, state)}
worker = Worker()


@worker.task("echo")
async def echo(task: Task) -> object:
    if task.text == "fail":
        raise Fatal("no echo")
    return task.input


def ship() -> None:
    if IS_RECORDING:
        raise Fatal("no van")


@worker.task("values")
async def values(task: Task) -> list[str]:
    checked = [name for case in task.options["cases"] for name in await CASES[case](task)]
    if task.text == "park":
        await task.ask("Go on?")
    elif task.text == "fail":
        await task.step("ship", ship)
    task.keep(LIBRARY_VALUES, "values")
    return checked


worker.run()
