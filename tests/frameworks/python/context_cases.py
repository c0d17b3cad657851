"""What tools do to their context, and what a replay must make of it, for every adapter.

Each check gets `call_tools`, an `async (world, task, context, tools)` that runs the tools in parallel with a framework.
"""

import asyncio
import functools
import io
import sqlite3
import threading
import uuid
from dataclasses import dataclass, field

from comparison import Pattern
from scripted_model import Reply, say

from muster_agents import TaskFailed

# These outlive every attempt.
PROGRESS = {}
STATISTICS = {"calls": 0}


@dataclass
class Cart:
    items: list = field(default_factory=list)
    total: int = 0
    _token: str = ""


class Service:
    def __init__(self):
        self.calls = []


SERVICE = Service()


class Vault:
    token = None

    def __getstate__(self):
        return {}


class Database:
    def __init__(self):
        self.is_connected = False
        self.connection = None

    def query(self):
        if not self.is_connected:
            self.connection = sqlite3.connect(":memory:", check_same_thread=False)
            self.is_connected = True
        return self.connection.execute("SELECT 1").fetchone()[0]


async def until(condition):
    for _ in range(6000):
        if condition():
            return
        await asyncio.sleep(0.01)


def call_all_tools(request):
    if request.results:
        return say("Done.")
    return Reply(calls=[(tool["function"]["name"], {}) for tool in request.body["tools"]])


def outcome_of(comparison, handler):
    name = uuid.uuid4().hex
    comparison._worlds[name] = comparison.world_type(Pattern("context", call_all_tools, None, handler))
    try:
        return comparison.server.run("agent", "one", conversation=name, answers=lambda _: True)
    except TaskFailed as error:
        return error


def codes_of(outcome):
    return [warning["code"] for warning in outcome.warnings]


def check_restored_changes(comparison, call_tools):
    async def add(context):
        context["cart"].items.append(Cart(total=1))
        context["cart"].total += 3
        context["database"].query()
        context["service"].calls.append("this task")
        context["vault"].token = "hunter2"

    async def handler(world, task):
        context = {"cart": Cart(), "database": Database(), "service": SERVICE, "vault": Vault()}
        await call_tools(world, task, context, [add])
        assert "hunter2" not in str(list(task._attempt.replay.records.all()))
        if task.attempt == 1:
            SERVICE.calls[:] = ["another task"]
        await task.approve("Pay?")
        return [task.attempt, context["cart"] == Cart([Cart(total=1)], 3), context["database"].query()]

    outcome = outcome_of(comparison, handler)
    assert (outcome.result, outcome.warnings) == ([2, True, 1], [])
    assert SERVICE.calls == ["another task"]


def check_lost_changes(comparison, call_tools, labels=("names", "cart._token")):
    """Each tool changes something that is not stored, so only a task that never replays can complete."""

    def tool_for(names):
        async def remember(_):
            names.append("hunter2")

        return remember

    async def handler(world, task, label, is_replayed):
        secrets, names, total = {}, [], 0
        rows = {"table": [[0] * 10 for _ in range(12_000 if label == "rows" else 0)], "seen": [[]]}
        context = {"cart": Cart(), "service": Service(), "log": bytearray(), "report": io.StringIO()}

        def count():
            nonlocal total
            total += 1

        changes = {
            "secrets": lambda: secrets.update(hunter2="hunter2"),
            "total": count,
            "rows": lambda: rows["seen"][0].append("hunter2"),
            "cart._token": lambda: setattr(context["cart"], "_token", "hunter2"),
            "cart.items": lambda: context["cart"].items.append(Cart(_token="hunter2")),
            "cart.total": lambda: setattr(context["cart"], "total", lambda: 0),
            "service.calls": lambda: context["service"].calls.append("hunter2"),
            "log": lambda: context["log"].extend(b"hunter2"),
            "report": lambda: context["report"].write("hunter2"),
        }
        change = changes.get(label)

        async def act(_):
            change()

        await call_tools(world, task, context, [act if change else tool_for(names)])
        assert "hunter2" not in str(list(task._attempt.replay.records.all()))
        if is_replayed:
            await task.approve("Pay?")
        return names

    for label in labels:
        failure = outcome_of(comparison, functools.partial(handler, label=label, is_replayed=True))
        assert (failure.code, f"{label}`" in str(failure)) == ("replay_diverged", True), failure

    outcome = outcome_of(comparison, functools.partial(handler, label="names", is_replayed=False))
    assert (outcome.result, outcome.warnings) == (["hunter2"], [])


def check_variables_that_a_replay_does_not_need(comparison, call_tools):
    async def handler(world, task):
        statistics = STATISTICS
        prices = {"tea": 3}
        cart = Cart()

        async def add(_):
            statistics["calls"] += 1
            cart.total += prices["tea"]

        await call_tools(world, task, {"cart": cart}, [add])
        await task.approve("Pay?")
        return [task.attempt, cart.total]

    assert outcome_of(comparison, handler).result == [2, 3]


def check_other_first_values(comparison, call_tools):
    async def add(context):
        context["count"] += 1

    async def handler(world, task):
        await call_tools(world, task, {"count": 10 * task.attempt}, [add])
        await task.approve("Pay?")

    failure = outcome_of(comparison, handler)
    assert (failure.code, "began with a different value" in str(failure)) == ("replay_diverged", True)


def check_parallel_agents_that_share_a_context(comparison, call_tools):
    async def handler(world, task):
        context = {"items": []}
        PROGRESS[task.id] = set()

        async def wait_for_other_agent(_):
            await until(lambda: "begun" in PROGRESS[task.id])

        async def outlast_other_agent(context):
            PROGRESS[task.id].add("begun")
            await until(lambda: "ended" in PROGRESS[task.id])
            await asyncio.to_thread(context["items"].append, "tea")

        async def ask(tool):
            return await call_tools(world, task, context, [tool])

        first = asyncio.create_task(ask(wait_for_other_agent))
        first.add_done_callback(lambda _: PROGRESS[task.id].add("ended"))
        await asyncio.gather(first, ask(outlast_other_agent))
        await task.approve("Pay?")
        return [task.attempt, context["items"]]

    assert outcome_of(comparison, handler).result == [2, ["tea"]]


def crash_between_parallel_tools(comparison, call_tools, in_threads=False):
    """Both tools change the same values, and the worker stops when only the fast one is recorded."""

    async def handler(world, task):
        attempt = task._attempt
        has_slow_changed = threading.Event()

        def change(context, name, amount):
            context["cart"].items.append(name)
            context["cart"].total += amount

        async def crash_after_fast_tool():
            await until(lambda: "cart.items" in str(list(attempt.replay.records.all())))
            await attempt.flush()
            attempt.park_for(1)

        async def slow(context):
            change(context, "slow", 5)
            has_slow_changed.set()
            await until(lambda: task.attempt > 1)

        async def fast(context):
            await until(has_slow_changed.is_set)
            change(context, "fast", 3)

        def in_thread(tool):
            async def delegate(context):
                work = asyncio.wait_for(tool(context), 1 if tool is slow else None)
                await asyncio.to_thread(asyncio.run, work)

            delegate.__name__ = tool.__name__
            return delegate

        if task.attempt == 1:
            attempt.spawn(crash_after_fast_tool())
        context = {"cart": Cart()}
        tools = [slow, fast]
        await call_tools(world, task, context, list(map(in_thread, tools)) if in_threads else tools)
        await task.approve("Pay?")
        return [context["cart"].items, context["cart"].total]

    return outcome_of(comparison, handler)


def check_parallel_changes(comparison, call_tools):
    assert crash_between_parallel_tools(comparison, call_tools).result == [
        ["fast", "slow"],
        8,
    ]


def check_inseparable_changes(comparison, call_tools):
    failure = crash_between_parallel_tools(comparison, call_tools, in_threads=True)
    assert failure.code == "replay_diverged"
    assert "may already include the same change" in str(failure)


CHECKS = [
    check_restored_changes,
    check_lost_changes,
    check_variables_that_a_replay_does_not_need,
    check_other_first_values,
    check_parallel_agents_that_share_a_context,
    check_parallel_changes,
    check_inseparable_changes,
]
