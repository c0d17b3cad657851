"""A node that runs again does not repeat its realtime messages."""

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
    """Stands in for a channel, which has forgotten every key but that of the message "crash".

    That message makes the worker crash once.
    """
    messages, keys = [], set()

    async def publish(api, channel, data, key):
        if key in keys:
            return
        if data == "crash":
            keys.add(key)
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


def test_a_crash_during_a_publication_does_not_repeat_it(bench, published):
    use_node(bench, ["crash"])
    assert (codes(bench.turn()), published) == ([], ["crash"])


@pytest.mark.parametrize(
    ("first_run", "second_run", "expected"),
    [
        pytest.param(["at 1", "b"], ["at 2", "b"], ["at 1", "b", "answered"], id="changed"),
        pytest.param(["a"], [], ["a", "answered"], id="omitted"),
        pytest.param(["a"], ["b", "a"], ["a", "b", "answered"], id="overtaken"),
    ],
)
def test_a_node_that_resumes_publishes_only_new_messages(bench, published, first_run, second_run, expected):
    async def handler(task):
        async def announce(state):
            for message in first_run if task.attempt == 1 else second_run:
                await task.publish("news", message)
            interrupt("Go on?")
            await task.publish("news", "answered")

        await run(task, sequence(announce=announce).compile(), {"messages": []})

    bench.use(handler)
    bench.turn(answers=["Yes."])
    assert published == expected


def test_a_node_that_has_reported_a_failure_publishes_its_success(bench, published):
    async def handler(task):
        async def announce(state):
            await task.publish("news", "failed" if task.attempt == 1 else "succeeded")
            if task.attempt == 1:
                raise Retry(0)

        await run(task, sequence(announce=announce).compile(), {"messages": []})

    bench.use(handler)
    bench.turn()
    assert published == ["failed", "succeeded"]
