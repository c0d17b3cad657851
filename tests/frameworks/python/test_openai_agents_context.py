"""What a step changes in a run's context, a replay changes in the same way."""

import asyncio
import json
from dataclasses import dataclass, field

import pytest
from agents import Agent, RunContextWrapper, RunHooks, Runner, function_tool
from budget_cases import (
    BUDGET_CHECKS,
    check_renamed_memory,
    check_report_before_a_replay,
    check_uncounted_agent,
)
from context_cases import CHECKS, check_lost_changes, outcome_of
from openai_agents_runs import config, tool
from pydantic import BaseModel

from muster_agents import Fatal
from muster_agents._frameworks.context.changes import Roots, encode
from muster_agents._frameworks.context.reach import Reach
from muster_agents._frameworks.context.tracker import Call, Tracker
from muster_agents._old_records.openai_agents import apply_changes
from muster_agents.openai_agents import run


class Order(BaseModel):
    lines: list[str] = []
    status: str = "new"


@dataclass(frozen=True)
class Shop:
    orders: list = field(default_factory=lambda: [Order(), Order(lines=["tea"])])
    stock: dict = field(default_factory=lambda: {"tea": 2, 7: {"cups": 1}})
    seen: set = field(default_factory=set)


def call_with(context, key="call"):
    return Call(key, "a tool", Roots({"context": context}, {}), is_unobserved=False)


def record(context, change):
    tracker, call = Tracker(Reach(None)), call_with(context)
    tracker.begin(call)
    change(context)
    return tracker.end(call, 0, has_failed=False)


def replay(context, *records):
    tracker = Tracker(Reach(None))
    for recorded in records:
        tracker.restore(call_with(context), json.loads(json.dumps(recorded)))
    return context


@pytest.mark.parametrize(
    "change",
    [
        lambda shop: shop.orders.append(Order()),
        lambda shop: shop.orders.pop(0),
        lambda shop: shop.orders.clear(),
        lambda shop: shop.orders[1].lines.insert(0, "jam"),
        lambda shop: setattr(shop.orders[0], "status", "paid"),
        lambda shop: shop.stock.pop("tea"),
        lambda shop: shop.stock[7].update(cups=0, pots=None),
        lambda shop: shop.seen.add("tea"),
    ],
)
def test_a_replay_makes_the_same_change_even_if_two_steps_have_recorded_it(change):
    shop = Shop()
    recorded = record(shop, change)
    assert replay(Shop(), recorded) == replay(Shop(), recorded, recorded) == shop != Shop()


def test_the_changes_in_a_result_of_format_1_are_applied_once():
    changes = [
        ["tail", ["orders", 1, "lines", 0], ["jam", "tea"]],
        ["set", ["orders", 0, "status"], "paid"],
        ["delete", ["stock", "tea"], None],
        ["set", ["stock", 7, "cups"], 0],
        ["set", ["seen"], {"tea"}],
    ]
    shop = Shop()
    apply_changes("a tool", {"changes": changes, "is_tracked": True}, shop)
    assert shop == Shop()

    for _ in range(2):
        apply_changes("a tool", {"changes": changes}, shop)
        assert shop == Shop([Order(status="paid"), Order(lines=["jam", "tea"])], {7: {"cups": 0}}, {"tea"})
    with pytest.raises(Fatal, match=r"context's orders\.1\.lines"):
        apply_changes("a tool", {"changes": changes}, Shop(orders=[]))


class Account(BaseModel):
    token: str = ""
    visits: int = 0

    def __getstate__(self):
        state = super().__getstate__()
        del state["__dict__"]["token"]
        return state


def test_a_field_that_a_model_omits_from_its_pickle_is_not_recorded():
    account = Account()
    recorded = record(account, lambda _: vars(account).update(token="secret", visits=1))
    assert [change["label"] for change in recorded["changes"]] == ["context.visits"]
    assert account.token == "secret"


def test_an_object_in_two_places_changes_in_both():
    order = Order()
    recorded = record({"orders": [order], "current": order}, lambda _: setattr(order, "status", "paid"))
    assert replay({"orders": [Order()], "current": Order()}, recorded) == {
        "orders": [order],
        "current": order,
    }


def test_members_that_all_refer_to_each_other_are_searched_to_an_end():
    members = [{} for _ in range(30)]
    for member in members:
        member["others"] = members[:]
    recorded = record(members, lambda _: members[29].update(name="last"))
    assert recorded["changes"][0]["label"] == "context.29.name"


def test_parallel_changes_keep_their_order_whichever_record_is_replayed_first():
    items, tracker = [], Tracker(Reach(None))
    slow, fast = call_with(items, "slow"), call_with(items, "fast")
    tracker.begin(slow)
    tracker.begin(fast)
    for call in (slow, fast):
        items.append(call.key)
        tracker.look_if_parallel(call)
    records = [tracker.end(call, 0, has_failed=False) for call in (fast, slow)]

    assert replay([], records[0]) == ["fast"]
    assert replay([], *records) == replay([], *reversed(records)) == ["slow", "fast"]


class Basket:
    def __init__(self):
        self._items = []


def test_the_changes_that_0_2_0_has_recorded_are_restored():
    def encoded(value):
        return {"result": value, "state": {}}

    def change(path, **fields):
        return {"label": "", "is_data": path == ["context"], "path": encoded(path), "before": "", **fields}

    names, total = [], 0
    context = {"basket": Basket(), "log": bytearray(b"a")}

    def add():
        return names, total

    basket = {"$muster": "object", "value": {"_items": []}, "class": [__name__, "Basket"]}
    changes = [
        change(["context"], key=encoded("spare"), value={"result": basket, "state": {"tagged": True}}),
        change(["context", "basket", "_items"], start=0, value=encoded(["tea"])),
        change(["context", "log"], key=encoded("<opaque state>"), value=encode(b"ab")),
        change(["context", "basket"], loss="it is a credential", is_optional=True),
        change(["variable names"], start=0, value=encoded(["jam"])),
        change(["variable total"], key=encoded("cell_contents"), value=encoded(3)),
    ]
    reach = Reach(None)
    call = Call("call", "a tool", Roots({"context": context}, reach.captured_by(add)))
    Tracker(reach).restore(call, {"rank": [0, 0], "changes": changes})
    assert (context["basket"]._items, context["log"], add()) == (["tea"], b"ab", (["jam"], 3))
    assert isinstance(context["spare"], Basket)


async def call_tools(world, task, context, tools):
    def as_tool(function):
        async def call(wrapper: RunContextWrapper):
            await function(wrapper.context)

        return function_tool(call, name_override=function.__name__)

    agent = Agent(tools[0].__name__, tools=list(map(as_tool, tools)))
    await run(task, agent, context=context, run_config=config(world))


@pytest.mark.parametrize("check", CHECKS)
def test_changes_to_the_context(comparison, check):
    check(comparison, call_tools)


def test_every_kind_of_lost_change_stops_a_replay(comparison):
    in_context = ["cart.items", "cart.total", "service.calls", "log", "report"]
    check_lost_changes(comparison, call_tools, ["secrets", "total", "rows", *in_context])


class Counting(RunHooks):
    def __init__(self):
        self.calls = 0

    async def on_tool_end(self, *_):
        self.calls += 1


def test_a_replay_stops_at_what_a_hook_has_stored_on_itself(comparison):
    async def handler(world, task):
        hooks = Counting()
        await run(task, Agent("a", tools=[tool(world, "look")]), hooks=hooks, run_config=config(world))
        await task.approve("Done?")

    failure = outcome_of(comparison, handler)
    assert (failure.code, "calls`" in str(failure)) == ("replay_diverged", True)


def run_agent(world, task, tool, name="a", **options):
    return run(task, Agent(name, tools=[function_tool(tool)]), run_config=config(world), **options)


@pytest.mark.parametrize("check", BUDGET_CHECKS)
def test_budgets_and_names(comparison, check):
    check(comparison, run_agent)


def test_a_run_with_its_own_input_reports_the_unused_memory(comparison):
    check_renamed_memory(comparison, run_agent, input="go")


@pytest.mark.parametrize("check", [check_uncounted_agent, check_report_before_a_replay])
def test_an_agent_in_a_thread_fails_a_task_with_a_budget_unless_usage_is_reported(comparison, check):
    def run_in_thread(world):
        return asyncio.to_thread(Runner.run_sync, Agent("inner"), "go", run_config=config(world))

    check(comparison, run_agent, run_in_thread)
