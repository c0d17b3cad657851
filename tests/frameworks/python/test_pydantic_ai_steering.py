"""Steering messages reach a pydantic-ai agent before its next request."""

import asyncio

import pytest
from pydantic_ai import Agent, Tool
from pydantic_ai.models.test import TestModel as FixedModel
from pydantic_ai_patterns import model
from steered_chats import (
    SteeredChat,
    check_crashes,
    check_imported_messages,
    check_refusal,
    check_refusal_after_failure,
    check_retry,
    check_unchecked_first_message,
    check_unread_messages,
)

from muster_agents import Worker
from muster_agents.pydantic_ai import run


def answer(world, task, look, pay):
    return run(task, Agent(model(world), tools=[look, Tool(pay, requires_approval=True)]), steering=True)


@pytest.mark.parametrize("check", [check_crashes, check_retry])
def test_the_model_the_stream_and_the_memory_get_each_message_once(comparison, check):
    check(comparison, answer)


def test_the_handler_does_not_read_a_message_again_after_a_replay(comparison):
    unread = []

    async def handler(world, task, *tools):
        await answer(world, task, *tools)
        unread.append([text async for text in task.messages(wait=False)])

    SteeredChat(comparison, handler).send("one")
    assert unread == [[]]


def test_a_late_message_outside_a_conversation_causes_a_warning_unless_the_handler_reads_it(comparison):
    worker = Worker()

    @worker.task("late")
    async def late(task):
        await run(task, Agent(FixedModel()), steering=True)
        await asyncio.to_thread(comparison.server.client.task(task.id).send, "Too late.")
        if task.text == "read":
            return [text async for text in task.messages(wait=False)]

    comparison.server.serve(worker)
    for text, codes in (("ignore", ["message_unread"]), ("read", [])):
        task = comparison.server.run("late", text).task.get()
        assert [warning["code"] for warning in task.get("warnings", ())] == codes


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
        return run(task, Agent(model(world), tools=[look]), steering=check)

    case(comparison, answer_checked)
