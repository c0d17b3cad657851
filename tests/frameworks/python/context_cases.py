"""What tools do to their context, and what a replay must make of it, for every adapter.

Each check gets `call_tools`, an `async (world, task, context, tools)` that runs the tools in parallel with a framework.
"""

import array
import asyncio
import io
import queue
import random
import sqlite3
import threading
import time
import uuid
from collections import ChainMap

from comparison import Pattern
from scripted_model import Reply, say
from sqlalchemy import Integer, StaticPool, create_engine, insert, text
from sqlalchemy.orm import DeclarativeBase, Session, mapped_column

from muster_agents import TaskFailed

# How far the parallel agents of each task have got. Data of a module is not tracked.
PROGRESS = {}


class Item:
    __slots__ = ("name",)

    def __init__(self, name):
        self.name = name


class Cart:
    def __init__(self):
        self.items = []
        self._total = 0
        self.count = 0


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


def check_restored_changes(comparison, call_tools):
    shared = Cart()

    async def add(context):
        context["cart"].items.append(Item("tea"))
        context["cart"]._total += 3
        context["database"].query()
        context["shared"].items.append("this task")

    async def handler(world, task):
        context = {"cart": Cart(), "database": Database(), "shared": shared}
        await call_tools(world, task, context, [add])
        if task.attempt == 1:
            shared.items[:] = ["another task"]
        await task.approve("Pay?")
        cart = context["cart"]
        return [
            task.attempt,
            [item.name for item in cart.items],
            cart._total,
            context["database"].query(),
        ]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, ["tea"], 3, 1]
    assert shared.items == ["another task"]
    assert "run_state_changed" not in [warning["code"] for warning in outcome.warnings]


def check_unstorable_change(comparison, call_tools):
    async def add(context):
        context["cart"].discount = lambda price: price / 2

    async def handler(world, task):
        await call_tools(world, task, {"cart": Cart()}, [add])
        await task.approve("Pay?")

    failure = outcome_of(comparison, handler)
    assert failure.code == "replay_diverged"
    assert "cart.discount" in str(failure)


def check_handler_variables(comparison, call_tools):
    cache = {}

    def tool_for(names):
        async def remember(_):
            names.append("tea")

        return remember

    async def handler(world, task):
        cart, names, total = Cart(), [], 0
        alias = cache

        async def add(_):
            nonlocal total
            total += 3
            cart.items.append("tea")
            alias["tea"] = "this task"

        await asyncio.gather(call_tools(world, task, {}, [add, tool_for(names)]))
        if task.attempt == 1:
            cache.clear()
        await task.approve("Pay?")
        return [task.attempt, cart.items, names, total]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, ["tea"], ["tea"], 3]
    assert cache == {}
    assert "run_state_changed" not in [warning["code"] for warning in outcome.warnings]


def codes_of(outcome):
    return [warning["code"] for warning in outcome.warnings]


def messages_of(outcome):
    return " ".join(warning["message"] for warning in outcome.warnings)


def check_buffers_in_a_context(comparison, call_tools):
    async def add(context):
        context["scores"][1] = 1.5
        await asyncio.sleep(0)
        context["log"].extend(b"b")
        context["upload"].read()

    async def handler(world, task):
        context = {"scores": array.array("d", [0, 0]), "log": bytearray(b"a"), "upload": io.StringIO("text")}
        await call_tools(world, task, context, [add])
        await task.approve("Pay?")
        return [task.attempt, list(context["scores"]), context["log"].decode()]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, [0, 1.5], "ab"]
    assert "run_state_changed" not in codes_of(outcome)


def check_edits_of_the_handler_beside_a_tool(comparison, call_tools):
    async def handler(world, task):
        rows = list(range(12_000))
        log = bytearray(b"a")
        has_begun = asyncio.Event()
        has_edited = asyncio.Event()

        async def count(_):
            has_begun.set()
            await has_edited.wait()
            return len(rows) + len(log)

        async def edit():
            await has_begun.wait()
            rows.append("tea")
            log.extend(b"b")
            has_edited.set()

        async def use_tool():
            await call_tools(world, task, {}, [count])
            has_begun.set()

        await asyncio.gather(use_tool(), edit())
        await task.approve("Pay?")
        return [task.attempt, rows[12_000:], log.decode()]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, ["tea"], "ab"]
    assert "`variable rows`" in messages_of(outcome) and "`variable log`" in messages_of(outcome)


def add_in_a_thread(context):
    context["items"].append("tea")
    time.sleep(0.05)


async def add_slowly(context):
    await asyncio.to_thread(add_in_a_thread, context)


def check_edits_of_the_handler_beside_a_thread(comparison, call_tools):
    async def handler(world, task):
        items = []

        async def wait_for_edit(context):
            async def wait():
                context["items"].append("tea")
                await until(lambda: "jam" in context["items"])

            await asyncio.gather(wait())

        agent = asyncio.create_task(call_tools(world, task, {"items": items}, [wait_for_edit]))
        await until(lambda: items)
        items.append("jam")
        await agent
        await task.approve("Pay?")
        return items[0]

    outcome = outcome_when_strict(comparison, handler)
    assert outcome.result == "tea"
    assert "may make it twice" in messages_of(outcome)


async def beat():
    for _ in range(60_000):
        await asyncio.sleep(0.001)


def check_heartbeat_beside_a_thread(comparison, call_tools):
    async def handler(world, task):
        context = {"items": []}
        heartbeat = asyncio.create_task(beat())
        try:
            await call_tools(world, task, context, [add_slowly])
        finally:
            heartbeat.cancel()
        await task.approve("Pay?")
        return [task.attempt, context["items"], "call_soon" in vars(asyncio.get_running_loop())]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, ["tea"], False]
    assert "run_state_changed" not in codes_of(outcome)


def check_parallel_agents_with_threads(comparison, call_tools):
    async def add_too(context):
        await add_slowly(context)

    async def handler(world, task):
        contexts = [{"items": []}, {"items": []}]
        await asyncio.gather(
            call_tools(world, task, contexts[0], [add_slowly]),
            call_tools(world, task, contexts[1], [add_too]),
        )
        await task.approve("Pay?")
        return [task.attempt, contexts]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, [{"items": ["tea"]}] * 2]
    assert "run_state_changed" not in codes_of(outcome)


def check_parallel_agents_that_share_a_context(comparison, call_tools):
    async def handler(world, task):
        context = {"items": []}
        PROGRESS[task.id] = set()

        async def wait_for_other_agent(_):
            await until(lambda: "begun" in PROGRESS[task.id])

        async def outlast_other_agent(context):
            PROGRESS[task.id].add("begun")
            await until(lambda: "ended" in PROGRESS[task.id])
            await add_slowly(context)

        async def ask(tool):
            return await call_tools(world, task, context, [tool])

        first = asyncio.create_task(ask(wait_for_other_agent))
        first.add_done_callback(lambda _: PROGRESS[task.id].add("ended"))
        await asyncio.gather(first, ask(outlast_other_agent))
        await task.approve("Pay?")
        return [task.attempt, context["items"]]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, ["tea"]]
    assert "run_state_changed" not in codes_of(outcome)


def check_objects_of_a_library(comparison, call_tools):
    async def roll(context):
        async with context["limit"]:
            context["rolls"].put(context["dice"].random())

    async def handler(world, task):
        context = {"rolls": queue.Queue(), "dice": random.Random(1), "limit": asyncio.Semaphore()}
        await call_tools(world, task, context, [roll])
        await task.approve("Pay?")

    messages = messages_of(outcome_when_strict(comparison, handler))
    assert "rolls`" in messages and "dice" not in messages and "limit`" not in messages


def check_uncommitted_rows(comparison, call_tools):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id = mapped_column(Integer, primary_key=True)

    def open_session():
        engine = create_engine("sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False})
        Base.metadata.create_all(engine)
        return Session(engine)

    async def order(context):
        for name in ("added", "flushed", "committed"):
            context[name].add(Order())
        context["flushed"].flush()
        context["committed"].commit()
        context["inserted"].execute(insert(Order))
        context["queried"].query(Order).all()

    names = ["added", "flushed", "inserted", "committed", "queried"]

    async def handler(world, task):
        await call_tools(world, task, {name: open_session() for name in names}, [order])
        await task.approve("Pay?")

    messages = messages_of(outcome_when_strict(comparison, handler))
    assert [name for name in names if f"{name}`" in messages] == ["added", "flushed", "inserted"]


def check_uncommitted_sql(comparison, call_tools):
    def connect():
        connection = sqlite3.connect(":memory:", check_same_thread=False)
        connection.execute("CREATE TABLE orders (id)")
        return connection

    async def order(context):
        context["queried"].execute(text("SELECT * FROM orders"))
        context["committed"].execute("INSERT INTO orders VALUES (7)")
        context["committed"].commit()
        context["session"].execute(text(" insert into orders values (7)"))
        context["connection"].execute("INSERT INTO orders VALUES (7)")

    names = ["queried", "session", "committed", "connection"]

    async def handler(world, task):
        sessions = [Session(create_engine("sqlite://", creator=connect)) for _ in range(2)]
        context = dict(zip(names, [*sessions, connect(), connect()], strict=True))
        await call_tools(world, task, context, [order])
        await task.approve("Pay?")

    messages = messages_of(outcome_when_strict(comparison, handler))
    assert [name for name in names if f"{name}`" in messages] == ["session", "connection"]


def outcome_when_strict(comparison, handler):
    async def strict_handler(world, task):
        task._attempt.is_strict = True
        return await handler(world, task)

    return outcome_of(comparison, strict_handler)


def check_changes_that_are_only_detected(comparison, call_tools):
    async def handler(world, task):
        numbers = list(range(20_000))

        async def add(context):
            numbers.reverse()
            context["report"].write("tea")

        await call_tools(world, task, {"report": io.StringIO()}, [add])
        await task.approve("Pay?")

    messages = messages_of(outcome_of(comparison, handler))
    assert "changed `variable numbers`" in messages and "report`" in messages
    assert "may have changed `" not in messages


def check_cache_of_a_library(comparison, call_tools):
    async def look_up(context):
        context["cache"]["tea"] = 3

    async def handler(world, task):
        await call_tools(world, task, {"cache": ChainMap()}, [look_up])
        await task.approve("Pay?")
        return task.attempt

    outcome = outcome_when_strict(comparison, handler)
    assert outcome.result == 2
    assert "may have changed `" in messages_of(outcome) and "cache`" in messages_of(outcome)


def check_data_that_is_too_large_to_track(comparison, call_tools):
    async def handler(world, task):
        rows = [0] * 1_000_000
        cart = Cart()
        cart.video = bytearray(20_000_000)

        async def add(_):
            cart.items.append(len(rows))

        await call_tools(world, task, {}, [add])
        await task.approve("Pay?")
        return [task.attempt, cart.items]

    outcome = outcome_when_strict(comparison, handler)
    assert outcome.result == [2, [1_000_000]]
    assert "`variable rows`" in messages_of(outcome) and "`variable cart.video`" in messages_of(outcome)


def check_small_changes_beside_large_data(comparison, call_tools):
    async def handler(world, task):
        cart = []
        state = {"rows": [0] * 20_000, "cart": []}

        async def add(_):
            for _ in range(10):
                await asyncio.sleep(0)
            cart.append("tea")
            state["cart"].append("jam")

        await call_tools(world, task, {"rows": [0] * 100_000}, [add])
        await task.approve("Pay?")
        return [task.attempt, cart, state["cart"]]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, ["tea"], ["jam"]]
    assert "run_state_changed" not in codes_of(outcome)


def check_variable_that_refers_to_shared_data(comparison, call_tools):
    catalog = [0] * 1_000_000

    async def handler(world, task):
        order = {"catalog": catalog, "count": 0}

        async def add(_):
            order["count"] += 1

        await call_tools(world, task, {}, [add])
        await task.approve("Pay?")
        return [task.attempt, order["count"]]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == [2, 1]
    assert "run_state_changed" not in codes_of(outcome)


def check_large_buffer(comparison, call_tools):
    async def paint(context):
        context["image"][5] = 1

    async def handler(world, task):
        await call_tools(world, task, {"image": bytearray(1_000_000)}, [paint])
        await task.approve("Pay?")

    assert outcome_of(comparison, handler).code == "replay_diverged"


def check_credential_in_data(comparison, call_tools):
    async def refresh(context):
        context["next_page_token"] = "b81f3c0d9e7b4a5c8d2e6f10"
        context["auth_status"] = "ok"
        context["token"] = "a81f3c0d9e7b4a5c8d2e6f10"

    async def handler(world, task):
        context = {}
        await call_tools(world, task, context, [refresh])
        await task.approve("Pay?")
        return context["token"]

    outcome = outcome_of(comparison, handler)
    assert outcome.result == "a81f3c0d9e7b4a5c8d2e6f10"
    assert codes_of(outcome).count("credential_stored") == 1


def check_credentials(comparison, call_tools):
    records = []

    async def refresh(context):
        context["client"]._token = "hunter2"
        context["client"]._expires_at = 100
        context["other"]._value = "a81f3c0d9e7b4a5c8d2e6f10"

    async def handler(world, task):
        context = {"client": Cart(), "other": Cart()}
        await call_tools(world, task, context, [refresh])
        records.append(str(list(task._attempt.replay.records.all())))
        await task.approve("Pay?")
        return hasattr(context["client"], "_expires_at")

    outcome = outcome_of(comparison, handler)
    assert outcome.result is False
    assert "client._token" in records[0]
    assert "hunter2" not in records[0] and "a81f3c0d" not in records[0]
    assert "run_state_changed" in [warning["code"] for warning in outcome.warnings]


def crash_between_parallel_tools(comparison, call_tools, in_threads=False):
    """Both tools change the same values, and the worker stops when only the fast one is recorded."""

    async def handler(world, task):
        attempt = task._attempt
        has_slow_changed = threading.Event()

        def change(context, name, amount):
            context["cart"].items.append(name)
            context["cart"]._total += amount
            context["cart"].count += 1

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
        return [context["cart"].items, context["cart"]._total]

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
    check_handler_variables,
    check_buffers_in_a_context,
    check_edits_of_the_handler_beside_a_tool,
    check_edits_of_the_handler_beside_a_thread,
    check_heartbeat_beside_a_thread,
    check_parallel_agents_with_threads,
    check_parallel_agents_that_share_a_context,
    check_uncommitted_rows,
    check_uncommitted_sql,
    check_objects_of_a_library,
    check_cache_of_a_library,
    check_data_that_is_too_large_to_track,
    check_small_changes_beside_large_data,
    check_variable_that_refers_to_shared_data,
    check_changes_that_are_only_detected,
    check_large_buffer,
    check_credentials,
    check_credential_in_data,
    check_unstorable_change,
    check_parallel_changes,
    check_inseparable_changes,
]
