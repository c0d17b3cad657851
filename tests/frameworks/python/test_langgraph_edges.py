"""Turns that have failed, graphs that have changed, and messages that are not LangChain's objects."""

import operator
from contextlib import nullcontext, suppress
from typing import Annotated, TypedDict

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import PIIDetectionError, PIIMiddleware
from langgraph.graph import MessagesState
from langgraph.types import interrupt
from langgraph_support import parts, sequence
from test_langgraph_runs import bench, said, saying  # noqa: F401

from muster_agents import Fatal, Retry
from muster_agents.langgraph import run

# ruff: noqa: F811


class Appended(TypedDict):
    messages: Annotated[list, operator.add]


@pytest.mark.parametrize("state", [MessagesState, Appended])
def test_messages_that_are_dicts_or_tuples_are_shown_once(bench, state):
    def look(_):
        call = {"role": "ai", "content": "", "tool_calls": [{"id": "c1", "name": "look", "args": {}}]}
        result = {"role": "tool", "content": "sun", "tool_call_id": "c1"}
        return {"messages": [call, result, ("ai", "Sunny. ")]}

    weather = sequence(state, look=look).compile()
    graph = sequence(state, weather=weather, end=lambda _: {"messages": [{"role": "ai", "content": "Bye."}]})

    async def handler(task):
        await run(task, graph.compile())

    bench.use(handler)
    for outcome in (bench.turn(), bench.turn()):
        assert outcome.text == "Sunny. Bye."
        assert [part["output"] for part in parts(outcome, "tool_result")] == ["sun"]


def test_a_message_that_a_node_has_refused_does_not_fail_the_next_turn(bench):
    def check(state):
        if "bad" in state["messages"][-1].text:
            raise Fatal("refused")

    bench.use_graph(sequence(check=check).compile())
    bench.failure("bad")
    assert bench.turn("good").result == ["bad", "[No answer]", "good"]


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_message_that_a_guardrail_has_blocked_is_in_no_later_turn(bench, is_caught):
    agent = create_agent(saying("Hi."), middleware=[PIIMiddleware("email", strategy="block")])

    async def handler(task):
        with suppress(PIIDetectionError) if is_caught else nullcontext():
            return said(await run(task, agent))

    bench.use(handler)
    (bench.turn if is_caught else bench.failure)("I am a@example.com")
    assert bench.turn("two").result == ["two", "Hi."]


@pytest.mark.parametrize("stop", ["question", "error"])
def test_a_replay_fails_if_the_node_that_is_due_has_been_renamed(bench, stop):
    def send(state):
        if stop == "error":
            raise Retry(0)
        interrupt("Who?")

    async def handler(task):
        await run(task, sequence(**{"send" if task.attempt == 1 else "post": send}).compile())

    bench.use(handler)
    failure = bench.failure(answers=["Me."])
    assert failure.code == "replay_diverged"
    assert "'send'" in str(failure)


def test_each_run_of_a_node_has_one_idempotency_key_in_all_tries(bench):
    keys = []

    async def handler(task):
        async def pay(state):
            keys.append(await task.idempotency_key())
            if len(keys) == 1:
                raise Retry(0)

        await run(task, sequence(first=pay, second=pay).compile())

    bench.use(handler)
    bench.turn()
    assert keys[0] == keys[1] != keys[2]


def asking_twice():
    def ask(_):
        interrupt({"approve": "Refund?"})
        interrupt("Really?")

    return sequence(ask=ask).compile()


@pytest.mark.parametrize("option", ["approver", "to"])
def test_both_names_of_the_option_address_questions_to_the_approver(comparison, option):
    async def handler(world, task):
        await run(task, asking_twice(), **{option: "owner"})

    assert comparison.respondents(None, handler) == ["owner", "owner"]


def test_a_task_continues_if_an_older_library_ignored_its_approver(comparison):
    async def handler(world, task):
        await run(task, asking_twice(), approver="owner" if task.attempt > 1 else None)

    assert comparison.respondents(None, handler) == ["client", "owner"]


def test_a_subgraph_s_question_for_the_owner_never_reaches_the_client(bench):
    async def handler(task):
        async def inner(state):
            return await run(task, asking_twice(), state, to="owner")

        await run(task, sequence(inner=inner).compile(), approver=task.text)

    bench.use(handler)
    assert 'Pass approver="owner"' in str(bench.failure("client"))
    bench.turn("owner", answers=[True, "Yes."])
