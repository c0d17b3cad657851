"""The `steering` node gives a task's steering messages to a graph."""

import asyncio

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, before_model
from langgraph.types import interrupt
from langgraph_support import answering, model_of, sequence
from scripted_model import say
from steered_chats import MESSAGES, STEERED, SteeredChat, check_crashes, check_retry

from muster_agents import TaskFailed
from muster_agents.langgraph import run, steering


def answer(world, task, look, pay):
    middleware = [before_model(steering), HumanInTheLoopMiddleware({"pay": True})]
    return run(task, create_agent(model_of(world), [look, pay], middleware=middleware))


@pytest.mark.parametrize("check", [check_crashes, check_retry])
def test_the_model_the_stream_and_the_memory_get_each_message_once(comparison, check):
    check(comparison, answer)


async def interrupted_steering(state):
    update = await steering(state)
    interrupt({"approve": "Go on?"})
    return update


@pytest.mark.parametrize("node", [steering, interrupted_steering])
def test_a_message_is_read_when_its_node_has_finished(comparison, node):
    async def handler(world, task, look, pay):
        await look()
        await run(task, sequence(steer=node, model=answering(model_of(world))).compile())

    chat = SteeredChat(comparison, handler, [say("Done.")])
    assert [it["text"] for it in chat.send("one").parts if "text" in it] == [*MESSAGES, "Done."]
    assert chat.prompts == [["user: one", STEERED[-1]]]


def test_the_node_adds_nothing_in_a_native_run():
    assert asyncio.run(sequence(steer=steering).compile().ainvoke({"messages": []})) == {"messages": []}


def test_the_option_of_the_other_modules_is_refused_with_advice(comparison):
    graph = sequence(steer=steering).compile()
    with pytest.raises(TaskFailed, match="no `steering` option for graphs"):
        SteeredChat(comparison, lambda world, task, *_: run(task, graph, steering=True)).send("one")
