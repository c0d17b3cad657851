"""The `steering` node gives a task's steering messages to a graph."""

import asyncio

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware, PIIMiddleware, before_model
from langgraph.types import interrupt
from langgraph_support import answering, model_of, sequence
from scripted_model import call, say
from steered_chats import (
    MESSAGES,
    STEERED,
    UNANSWERED,
    SteeredChat,
    check_crashes,
    check_refusal,
    check_retry,
    early_stopped_chat,
    refuse_steering,
    stopped_chat,
)

from muster_agents import Fatal, TaskFailed
from muster_agents.langgraph import run, steering


def answer(world, task, look, pay):
    middleware = [before_model(steering), HumanInTheLoopMiddleware({"pay": True})]
    return run(task, create_agent(model_of(world), [look, pay], middleware=middleware))


@pytest.mark.parametrize("check", [check_crashes, check_retry])
def test_the_model_the_stream_and_the_memory_get_each_message_once(comparison, check):
    check(comparison, answer)


def answer_checked(world, task, look, check):
    @before_model
    def guardrail(state, _runtime):
        check(state["messages"][-1].text)

    return run(task, create_agent(model_of(world), [look], middleware=[before_model(steering), guardrail]))


def test_a_refused_message_stays_hidden(comparison):
    check_refusal(comparison, answer_checked)


def test_the_next_turn_gets_the_messages_that_a_stopped_turn_did_not_read(comparison):
    chat = stopped_chat(comparison, answer_checked, lambda _text: None)
    chat.send("go on")
    assert chat.prompts[-1][-1] == f"{STEERED[-1]}\n\ngo on"


def test_the_next_turn_does_not_stream_the_output_of_a_stopped_turn_again(comparison):
    chat = stopped_chat(comparison, answer_checked, lambda _text: None)
    assert [(it["type"], it.get("text")) for it in chat.send("go on").parts] == [("text", "Done.")]


def test_the_message_of_a_turn_that_was_stopped_early_joins_the_next_one(comparison):
    chat = early_stopped_chat(comparison, answer_checked, lambda _text: None)
    chat.send("go on")
    assert chat.prompts == [["user: Use tabs.\n\ngo on"]]


def test_a_joined_message_that_is_too_long_fails_only_one_turn(comparison):
    def limit_length(text):
        if len(text) > 40_000:
            raise Fatal("too long")

    chat = early_stopped_chat(comparison, answer_checked, limit_length, "x" * 50_000)
    with pytest.raises(TaskFailed, match="too long"):
        chat.send("go on")
    assert [it["code"] for it in chat.send("please").warnings] == ["history_shortened"]
    assert len(str(chat.prompts)) < 40_000


@pytest.mark.parametrize("is_refusal", [False, True])
def test_a_joined_message_stays_with_the_unfinished_turn_that_acted_on_it(comparison, is_refusal):
    def fail_after_tool(text):
        if text == ("\n\n".join(MESSAGES) if is_refusal else "looked"):
            raise Fatal("no", client_fault=is_refusal)

    chat = early_stopped_chat(comparison, answer_checked, fail_after_tool, "Pay Bob.")
    chat.replies = [call("look"), say("Done.")]
    if not is_refusal:
        chat.unsent.clear()
    with pytest.raises(TaskFailed):
        chat.send("Tell him.")
    chat.send("thanks")
    assert chat.prompts[-1] == ["user: Pay Bob.\n\nTell him.", *UNANSWERED[1:], "user: thanks"]


def test_an_unchecked_message_is_blocked_once_even_after_a_failed_turn(comparison):
    def answer_blocking(world, task, *_):
        agent = create_agent(model_of(world), middleware=[PIIMiddleware("email", strategy="block")])
        return run(task, agent, memory=None)

    chat = early_stopped_chat(comparison, answer_blocking, None, "I am bob@example.com")
    for text, error in [("fail", "broken"), ("go on", "email")]:
        with pytest.raises(TaskFailed, match=error):
            chat.send(text)
    chat.send("please")
    assert chat.prompts == [["user: fail\n\nplease"]]


def test_a_message_that_led_to_a_question_does_not_join_the_next_one(comparison):
    def ask(state):
        if state["messages"][-1].text == "pay":
            interrupt({"approve": "Go on?"})

    async def asking(world, task, _look, _pay):
        await run(task, sequence(ask=ask, answer=answering(model_of(world))).compile())

    chat = SteeredChat(comparison, asking, [say("Done.")])
    with pytest.raises(AssertionError, match="answer"):
        chat.server.run("agent", "pay", conversation=chat.name, answers=[])
    chat.send("hello")
    assert chat.prompts[-1][-1] == "user: hello"


@pytest.mark.parametrize("stopped", [stopped_chat, early_stopped_chat])
def test_a_guardrail_refuses_the_unchecked_messages_once(comparison, stopped):
    chat = stopped(comparison, answer_checked, refuse_steering)
    with pytest.raises(TaskFailed, match="refused"):
        chat.send("go on")
    chat.send("please")
    assert chat.prompts[-1][-1] == "user: please"
    assert MESSAGES[0] not in str(chat.prompts)
    assert "go on" not in str(chat.prompts)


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
