"""What a later attempt knows about a node whose writes were never recorded."""

import asyncio

import pytest
from langgraph.types import interrupt
from langgraph_support import sequence
from test_langgraph_runs import Model, bench  # noqa: F401

from muster_agents import Fatal, Retry, TaskFailed
from muster_agents._rest import realtime
from muster_agents.langgraph import run

# ruff: noqa: F811


@pytest.fixture
def published(bench, monkeypatch):
    """Stands in for a channel without history. The message "crash" makes the worker crash once."""
    messages = []

    async def publish(api, channel, data, key, on_doubt, may_have_been_sent):
        if may_have_been_sent:
            on_doubt()
        if data == "crash" and data not in messages:
            bench.server._controls.crash_at(1)
        messages.append(data)

    monkeypatch.setattr(realtime, "publish", publish)
    return messages


def use_node(bench, messages, then=lambda task: None):
    async def handler(task):
        async def announce(state):
            for message in messages:
                await task.publish("news", message)
            then(task)

        await run(task, sequence(announce=announce).compile(), {"messages": []})

    bench.use(handler)


def codes(outcome):
    return [warning["code"] for warning in outcome.warnings]


def fail_twice_and_ask(task):
    if task.attempt < 3:
        raise Retry(0)
    interrupt("Go on?")


def test_a_node_that_runs_again_does_not_publish_again(bench, published):
    use_node(bench, ["a", "a", "b"], fail_twice_and_ask)
    assert (codes(bench.turn(answers=["Yes."])), published) == ([], ["a", "a", "b"])


def test_a_retry_does_not_publish_again(bench, published):
    tasks = []

    def fail_once(task):
        tasks.append(task.id)
        if len(tasks) == 1:
            raise Fatal("no way")

    use_node(bench, ["a"], fail_once)
    failed = bench.server.client.submit("bench", "go")
    with pytest.raises(TaskFailed, match="no way"):
        failed.result()
    failed.retry().result()
    assert published == ["a"]


def test_a_message_that_a_node_has_not_awaited_is_sent_after_the_graph(bench, published):
    async def handler(task):
        has_ended, sending = asyncio.Event(), []

        async def send_late():
            await has_ended.wait()
            await task.publish("news", "late")

        async def announce(state):
            sending.append(asyncio.create_task(send_late()))

        await run(task, sequence(announce=announce).compile(), {"messages": []})
        has_ended.set()
        await asyncio.wait_for(sending[0], 30)

    bench.use(handler)
    bench.turn()
    assert published == ["late"]


def test_a_crash_during_a_publication_causes_a_warning(bench, published):
    use_node(bench, ["a", "crash"])
    assert (codes(bench.turn()), published) == (["message_repeated"], ["a", "crash", "crash"])


def test_messages_beyond_the_marks_are_repeated_with_a_warning(bench, published):
    use_node(bench, range(101), lambda _: interrupt("Go on?"))
    assert (codes(bench.turn(answers=["Yes."])), published) == (["message_repeated"], [*range(101), 100])
