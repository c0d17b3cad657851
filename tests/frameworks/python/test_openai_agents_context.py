"""What a step changes in a run's context, a replay changes in the same way."""

import json
from dataclasses import dataclass, field

import pytest
from agents import Agent, RunContextWrapper, RunHooks, function_tool
from context_cases import CHECKS, outcome_of
from openai_agents_runs import config, tool
from pydantic import BaseModel

from muster_agents import Fatal
from muster_agents._frameworks.context.changes import Root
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
    return Call(key, "a tool", {"context": Root(context, "fail")}, is_unobserved=False)


def record(context, change):
    tracker, call = Tracker(), call_with(context)
    tracker.begin(call)
    change(context)
    return tracker.end(call, 0, has_failed=False)


def replay(context, *records):
    tracker = Tracker()
    for recorded in records:
        assert tracker.restore(call_with(context), json.loads(json.dumps(recorded))) == []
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
    items, tracker = [], Tracker()
    slow, fast = call_with(items, "slow"), call_with(items, "fast")
    tracker.begin(slow)
    tracker.begin(fast)
    for call in (slow, fast):
        items.append(call.key)
        tracker.look(call)
    records = [tracker.end(call, 0, has_failed=False) for call in (fast, slow)]

    assert replay([], records[0]) == ["fast"]
    assert replay([], *records) == replay([], *reversed(records)) == ["slow", "fast"]


def test_a_thread_that_runs_again_may_append_an_item_that_the_restored_list_lacks():
    def thread(items, key):
        return Call(key, "a tool", {"context": Root(items, "fail")})

    items, tracker = [], Tracker()
    tracker.begin(thread(items, "slow"))
    tracker.begin(fast := thread(items, "fast"))
    items.append("fast")
    recorded = tracker.end(fast, 0, has_failed=False)

    items, tracker = [], Tracker()
    tracker.restore(thread(items, "fast"), recorded)
    tracker.begin(slow := thread(items, "slow"))
    items.append("slow")
    tracker.end(slow, 1, has_failed=False)
    assert items == ["fast", "slow"]
    assert [warning.code for warning in slow.found_warnings] == ["run_state_changed"]


@pytest.mark.parametrize("is_delegating", [False, True])
def test_an_edit_of_a_variable_is_not_restored_once_the_tracker_has_stopped_looking(is_delegating):
    def call_using(rows):
        return Call("call", "a tool", {"variable rows": Root(rows, "warn")}, is_unobserved=is_delegating)

    rows, tracker = [0] * 9_000, Tracker()
    tracker.begin(call := call_using(rows))
    for _ in range(200):
        tracker.look_if_parallel(call)
    rows.append("from the handler")
    recorded = tracker.end(call, 0, has_failed=False)

    rows = [0] * 9_000
    assert [warning.code for warning in Tracker().restore(call_using(rows), recorded)] == [
        "run_state_changed"
    ]
    assert len(rows) == 9_000


def replayed_state(rows, change):
    """Returns the variable `state` and the warnings after a replay of a call that has paused often."""

    def call_using(state):
        return Call("call", "a tool", {"variable state": Root(state, "warn")}, is_unobserved=False)

    state, tracker = {"rows": rows(), "order": {"cart": ["jam"]}}, Tracker()
    tracker.begin(call := call_using(state))
    for _ in range(200):
        tracker.look_if_parallel(call)
    change(state)
    tracker.look_if_parallel(call)
    recorded = tracker.end(call, 0, has_failed=False)

    state = {"rows": rows(), "order": {"cart": ["jam"]}}
    return state, [warning.message for warning in Tracker().restore(call_using(state), recorded)]


@pytest.mark.parametrize(
    ("count", "columns", "is_tracked"), [(500, 40, True), (5_000, 4, True), (30_000, 4, False)]
)
def test_a_small_part_of_a_large_variable_is_restored(count, columns, is_tracked):
    state, messages = replayed_state(
        lambda: [dict.fromkeys(range(columns)) for _ in range(count)],
        lambda state: state["order"]["cart"].append("tea"),
    )
    assert state["order"]["cart"] == ["jam", "tea"]
    assert ["`variable state.rows`" in message for message in messages] == ([] if is_tracked else [True])


def test_many_lost_changes_to_a_large_variable_give_one_warning_and_spare_its_small_part():
    def change(state):
        state["order"]["cart"].append("tea")
        for row in state["rows"]:
            row["is_seen"] = True

    state, messages = replayed_state(lambda: [{"id": number} for number in range(6_000)], change)
    assert (state["order"]["cart"], len(messages)) == (["jam", "tea"], 1)


def test_a_new_copy_of_the_large_part_of_a_variable_is_not_stored():
    _, (message,) = replayed_state(
        lambda: list(range(90_000)), lambda state: state.update(rows=state["rows"][::-1])
    )
    assert "too large to store" in message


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


class Counting(RunHooks):
    def __init__(self):
        self.calls = 0

    async def on_tool_end(self, *_):
        self.calls += 1


def test_a_replay_restores_what_a_hook_has_stored_on_itself(comparison):
    async def handler(world, task):
        hooks = Counting()
        await run(task, Agent("a", tools=[tool(world, "look")]), hooks=hooks, run_config=config(world))
        await task.approve("Done?")
        return [task.attempt, hooks.calls]

    assert outcome_of(comparison, handler).result == [2, 1]


def test_a_replay_that_overwrites_another_count_is_reported(comparison):
    async def count(context):
        for name in ("shared", "saved"):
            context[name] += 1
        context["updated_at"] = 1.8e9

    async def handler(world, task):
        # The tools have saved one count to a database, and someone else has raised the other.
        counts = {"shared": 0, "saved": 0} if task.attempt == 1 else {"shared": 5, "saved": 2}
        context = {**counts, "updated_at": 1.7e9 + task.attempt}

        async def again(context):
            await count(context)

        await call_tools(world, task, context, [count, again])
        await task.approve("Pay?")
        return context["shared"]

    outcome = outcome_of(comparison, handler)
    (warning,) = outcome.warnings
    assert (outcome.result, warning["code"]) == (2, "run_state_changed")
    assert "`context.shared`" in warning["message"]


def test_a_tool_that_waits_is_reported(comparison):
    @function_tool
    async def mail(wrapper: RunContextWrapper):
        return await wrapper.context.approve("Again?")

    async def handler(world, task):
        await run(task, Agent("a", tools=[mail]), run_config=config(world))

    assert [warning["code"] for warning in outcome_of(comparison, handler).warnings] == ["step_restarted"]
