"""A graph counts its model calls, and stops between its nodes when a budget is spent or its worker drains."""

import asyncio
import time

import pytest
from comparison import Pattern, cost, usage_of
from interrupted_answers import check_interrupted_answers
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import FakeListLLM
from langchain_core.runnables import RunnableConfig
from langgraph.config import get_config
from langgraph_support import answering, calling, model_of, pattern_of, sequence, tool_of

from muster_agents.langgraph import _usage, run


def test_an_agent_stops_before_a_tool_and_within_a_subagent(comparison):
    def script(request):
        return calling(request.tools[0])(request)

    def build(world):
        approval = HumanInTheLoopMiddleware({"pay": True})
        clerk = create_agent(model_of(world), [tool_of(world, "pay")], middleware=[approval])

        async def delegate(what: str, config: RunnableConfig) -> str:
            """Asks the clerk."""
            return (await clerk.ainvoke({"messages": [("user", what)]}, config))["messages"][-1].text

        return create_agent(model_of(world), [delegate])

    world = comparison.with_budget(pattern_of(build, script, own={"cost": cost}), cost="0.01")
    # The last request spends the budget too, but no node follows it.
    assert world.asked == [("budget", 1), ("budget", 2), ("approval", 2), ("budget", 4)]
    assert (len(world.requests), world.effects) == (4, [["pay", "one"]])
    assert (world.outcomes[0].text, world.usage) == ("Result: Result: pay one", usage_of(4, "0.04"))


def test_a_node_that_has_begun_waits_before_its_next_request(comparison):
    def build(world):
        model, has_ended = model_of(world), asyncio.Event()

        def twice(state):
            model.invoke("in a thread")
            model.invoke("again")

        async def quick(state):
            model.invoke("blocking")

        async def slow(state):
            await has_ended.wait()
            world.effect("slow")

        async def first(state):
            await asyncio.to_thread(twice, state)
            has_ended.set()

        inner = sequence(first=first, second=answering(model)).compile()
        return sequence(quick=quick, inner=inner).add_node("slow", slow).add_edge("quick", "slow").compile()

    world = comparison.with_budget(pattern_of(build, own={"cost": cost}), requests=2)
    assert world.asked == [("budget", 2)]
    assert (len(world.requests), world.effects, world.usage) == (4, [["slow"]], usage_of(4, "0.04"))


def test_a_fallback_does_not_get_around_a_budget_that_fails(comparison):
    def build(world):
        model = model_of(world).with_fallbacks([model_of(world, "other")])

        async def again_and_again(state, config):
            for _ in range(3):
                await model.ainvoke("more", config)

        return sequence(loop=again_and_again).compile()

    world = comparison.with_budget(pattern_of(build), if_spent="fail", requests=1)
    assert (world.results, len(world.requests)) == ([{"failed": "budget_spent"}], 1)


def asking_twice(world, ask):
    async def twice(state):
        for _ in range(2):
            await ask(world)
            world.effect(time.monotonic())

    return sequence(twice=twice).compile()


async def ask_blocking(world):
    model_of(world).invoke("go")


async def ask_for_completion(world):
    # LangChain keeps the handlers in no certain order, so the two calls use opposite orders.
    get_config()["callbacks"].inheritable_handlers.reverse()
    await FakeListLLM(responses=["Hi."]).ainvoke("go")


@pytest.mark.parametrize("ask", [ask_blocking, ask_for_completion])
def test_every_call_in_an_async_node_waits_for_a_rate_limit(comparison, ask):
    client = comparison.server.client
    client.rule(ask.__name__, use={"requests": 1}, every=1)
    started = time.monotonic()
    try:
        world = comparison.with_budget(pattern_of(lambda world: asking_twice(world, ask)), requests=9)
    finally:
        client.delete_rule(ask.__name__)
    _, [second] = world.effects
    assert (second - started >= 1, world.usage["requests"]) == (True, "2")


@pytest.mark.parametrize(
    ("ask", "budget", "if_spent", "code"),
    [
        (ask_for_completion, {"requests": 1}, "fail", "budget_spent"),
        (ask_blocking, {"tokens": 15}, "fail", "budget_spent"),
        (ask_blocking, {"requests": 1}, "wait", "Fatal"),
    ],
)
def test_every_call_in_an_async_node_stops_at_a_budget(comparison, monkeypatch, ask, budget, if_spent, code):
    async def ask_impatiently_afterwards(world):
        await ask(world)
        if if_spent == "wait":
            monkeypatch.setattr(_usage, "_BLOCKING_SECONDS_MAX", 0.2)

    pattern = pattern_of(lambda world: asking_twice(world, ask_impatiently_afterwards))
    world = comparison.with_budget(pattern, if_spent, **budget)
    assert (world.results, len(world.effects)) == ([{"failed": code}], 1)


def test_the_stated_tokens_of_an_interrupted_answer_count(comparison):
    check_interrupted_answers(comparison, pattern_of(lambda world: create_agent(model_of(world))).on_muster)


def test_a_draining_worker_finishes_a_node_and_leaves_the_next_to_another(comparison):
    async def handler(world, task):
        async def first(state):
            task._attempt.stop.is_draining = True
            world.effect("first", task.attempt)

        await run(
            task, sequence(first=first, second=lambda _: world.effect("second", task.attempt)).compile()
        )

    world = comparison.on_muster(Pattern("drain", None, None, handler, turns=("one",)))
    assert world.effects == [["first", 1], ["second", 2]]
