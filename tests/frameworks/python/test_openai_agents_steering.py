"""Steering messages reach an agent of the OpenAI Agents SDK before its next request."""

import functools

import pytest
from agents import Agent, GuardrailFunctionOutput, function_tool, handoff, input_guardrail
from agents.extensions.handoff_filters import remove_all_tools
from openai_agents_runs import config
from scripted_model import call, say
from scripted_responses import ResponsesWorld
from steered_chats import (
    PAID,
    STEERED,
    SteeredChat,
    check_crashes,
    check_imported_messages,
    check_refusal,
    check_refusal_after_failure,
    check_retry,
    check_unchecked_first_message,
    check_unread_messages,
    stopped_chat,
)

from muster_agents import TaskFailed
from muster_agents.openai_agents import run


def answer(world, task, look, pay, is_chained=False, **fields):
    agent = Agent("first", tools=[function_tool(look), function_tool(pay, needs_approval=True)], **fields)
    options = {"run_config": config(world, responses=is_chained), "auto_previous_response_id": is_chained}
    return run(task, agent, steering=True, **options)


@pytest.mark.parametrize("check", [check_crashes, check_retry])
def test_the_model_the_stream_and_the_memory_get_each_message_once(comparison, check):
    check(comparison, answer)


def test_a_chain_of_responses_gets_a_message_once(comparison, monkeypatch):
    monkeypatch.setattr(comparison, "world_type", ResponsesWorld)
    chat = SteeredChat(comparison, functools.partial(answer, is_chained=True))
    chat.send("one")
    chat.send("two")
    assert chat.prompts[-1] == [*(it for it in PAID if it != "assistant: "), "assistant: Done.", "user: two"]


def test_a_message_outlasts_a_handoff_that_removes_the_result_before_it(comparison):
    def hand_over(_):
        chat.replies = [say("Done.")]

    handoffs = [handoff(Agent("second"), on_handoff=hand_over, input_filter=remove_all_tools)]
    replies = [call("look"), call("transfer_to_second")]
    chat = SteeredChat(comparison, functools.partial(answer, handoffs=handoffs), replies)
    chat.send("one")
    assert chat.prompts[-1] == ["user: one", STEERED[-1]]
    chat.send("two")
    assert [it for it in chat.prompts[-1] if it.startswith("user")] == ["user: one", STEERED[-1], "user: two"]


def test_an_input_guardrail_keeps_a_message_from_this_turn_and_the_next(comparison):
    @input_guardrail
    def no_tabs(context, agent, input):
        return GuardrailFunctionOutput(context.context.id, "tabs" in str(input))

    chat = SteeredChat(comparison, functools.partial(answer, input_guardrails=[no_tabs]))
    with pytest.raises(TaskFailed) as raised:
        chat.send("one")
    assert raised.value.code == "InputGuardrailTripwireTriggered"
    chat.replies = [say("Done.")]
    chat.send("two")
    assert chat.prompts == [["user: one"], ["user: two"]]


@pytest.mark.parametrize("place", ["input_filter", "handoff_input_filter", "handoff_history_mapper", "sdk"])
def test_a_handoffs_filter_gets_the_messages(comparison, place):
    def only_first(data):
        return data.clone(input_history=data.input_history[:1])

    def finish(_):
        chat.replies = [say("Done.")]

    def hand_over(world, task, look, _pay):
        input_filter = {"input_filter": only_first, "sdk": remove_all_tools}.get(place)
        second = handoff(Agent("second"), on_handoff=finish, input_filter=input_filter)
        run_config = config(world)
        run_config.handoff_input_filter = only_first if place == "handoff_input_filter" else None
        run_config.nest_handoff_history = place == "handoff_history_mapper"
        run_config.handoff_history_mapper = lambda items: items[:1]
        agent = Agent("first", tools=[function_tool(look)], handoffs=[second])
        return run(task, agent, steering=True, run_config=run_config)

    chat = SteeredChat(comparison, hand_over, [call("look"), call("transfer_to_second")])
    for text in ("one", "two"):
        assert chat.send(text).warnings == []
        assert "user: one" in chat.prompts[-1]
        # The SDK's own filter keeps the messages. The others also keep them from the next turn.
        assert chat.prompts[-1].count(STEERED[-1]) == (place == "sdk")


@pytest.mark.parametrize(
    "case",
    [
        check_refusal,
        check_unread_messages,
        check_unchecked_first_message,
        check_imported_messages,
        check_refusal_after_failure,
    ],
)
def test_no_message_gets_past_a_check(comparison, case):
    def answer_checked(world, task, look, check):
        return run(
            task, Agent("first", tools=[function_tool(look)]), steering=check, run_config=config(world)
        )

    case(comparison, answer_checked)


def test_an_unread_message_trips_a_guardrail_only_once(comparison):
    @input_guardrail
    def no_tabs(_context, _agent, items):
        return GuardrailFunctionOutput(None, "tabs" in str(items))

    def answer_guarded(world, task, look, _check):
        agent = Agent("first", tools=[function_tool(look)], input_guardrails=[no_tabs])
        return run(task, agent, steering=True, run_config=config(world))

    chat = stopped_chat(comparison, answer_guarded, None)
    with pytest.raises(TaskFailed):
        chat.send("go on")
    chat.send("please")
    assert chat.prompts[-1][-1] == "user: please"
    assert "tabs" not in str(chat.prompts)
