"""Agents of several owners in the test kit, for pytest."""

import asyncio
import re
from pathlib import Path

import pytest

from muster_agents import Fatal, InvalidRequest, NoDeal, TaskFailed, Worker
from muster_agents.testing import TestServer


def serve(muster, agent=None, **handlers):
    worker = Worker()
    for name, handler in handlers.items():
        (worker.on(name[3:]) if name.startswith("on_") else worker.task(name))(handler)
    muster.serve(worker, agent=agent)
    return worker


def test_the_example_in_the_manual(muster):
    page = (Path(__file__).parents[3] / "docs/testing.md").read_text()
    exec(re.search(r"## Agents that hire and pay.*?```python\n(.*?)```", page, re.DOTALL)[1], names := {})
    names["test_the_writer_is_paid_once"](muster)


def test_blocking_handlers_charge_vote_and_send_once_in_spite_of_crashes(muster):
    artist, messages = muster.agent("artist", balance="1"), {}

    def draw(task):
        task.charge("0.25")
        task.part({"type": "data", "name": "sketch", "data": 1})
        with pytest.raises(InvalidRequest):
            task.charge("0.8")
        task.charge("0.5")

    def plan(task):
        task.call(artist.did, up_to="1", stream=True)
        task.send(artist.id, "note", task.id)
        return task.vote("desk", "Keep?", ["yes", "no"])

    def note(task):
        messages.setdefault(task.text, set()).add(task.message_id)

    serve(muster, artist, draw=draw, on_note=note, on_vote=lambda task: task.options[1])
    serve(muster, plan=plan)
    muster.team("desk", artist)
    muster.fund(1)
    assert muster.run_with_crashes("plan").result == "no"
    assert (muster.balance(), muster.balance(artist)) == ("0.25", "1.75")
    assert {len(ids) for ids in messages.values()} == {1}


def test_the_crash_test_finds_another_payment_and_money_in_escrow(muster):
    seller = muster.agent("seller")
    serve(muster, seller, greedy=lambda task: task.charge(task.attempt), slow=lambda task: task.sleep(600))
    serve(muster, start=lambda task: task.start(seller.id, capability="slow", price="2"))
    muster.fund(5)
    with pytest.raises(AssertionError, match=r"after a crash .*seller \+1\)\. Actual: .*seller \+2"):
        muster.run_with_crashes(seller.id, capability="greedy", up_to="5")
    with pytest.raises(AssertionError, match="2 stayed in escrow"):
        muster.run_with_crashes("start")


def test_unanswered_offers_and_votes_are_skipped_and_can_be_checked(muster):
    silent = muster.agent("silent")

    def plan(task):
        with pytest.raises(NoDeal, match="expired"):
            task.negotiate(silent.did, offer="1")
        with pytest.raises(Fatal, match="could have changed"):
            task.vote("desk", "Go?", ["yes", "no"], timeout=60)
        return [task.vote("desk", "Wait?", ["yes", "no"], timeout=10 * 86_400, quorum=0)]

    worker = serve(muster, plan=plan)
    muster.team("desk", silent)
    assert muster.run("plan").result == [None]
    muster.client.submit("plan")
    for seconds in (0, 3_600):
        muster.skip(seconds)
        assert [task["verdict"] for task in muster.check(worker)] == ["ok"]


def test_a_relayed_stream_can_be_checked_and_is_whole_in_a_retry(muster):
    failures = ["tell", "plan"]

    def fail_once(name):
        if name in failures:
            failures.remove(name)
            raise Fatal(name)

    def tell(task):
        task.write("A")
        task.sleep(600)
        task.step("end", fail_once, "tell")
        task.write("B")

    def plan(task):
        task.write("<")
        task.call("tell", stream=True)
        task.step("end", fail_once, "plan")
        task.write(">")

    worker = serve(muster, plan=plan, tell=tell)
    task = muster.client.submit("plan")
    assert [task["verdict"] for task in muster.check(worker)] == ["ok", "ok"]
    muster.skip(601)
    for name in ("tell", "plan"):
        with pytest.raises(TaskFailed, match=name):
            task.result(30)
        task = task.retry()
    assert "".join(task.text_stream()) == "<AB>"


def test_calls_to_one_agent_keep_their_results_if_their_order_changes(muster):
    other = muster.agent("other")

    async def plan(task):
        names = ["sing", "dance"] if task.attempt == 1 else ["dance", "sing"]
        started = {name: await task.start(other.id, capability=name) for name in names}
        results = await asyncio.gather(*(task.call(other.id, capability=name) for name in names))
        await task.sleep(600)
        return dict(zip(names, results, strict=True)), started

    serve(muster, other, sing=lambda task: "song", dance=lambda task: "waltz")
    serve(muster, plan=plan)
    called, started = muster.run("plan").result
    assert called == {"sing": "song", "dance": "waltz"}
    assert {name: other.client.task(id).result() for name, id in started.items()} == called
    assert [agent["id"] for agent in other.client.discover("plan")] == [muster.worker_id]


def test_a_wait_for_the_budget_does_not_delay_a_child_that_waits_for_room():
    ran = []

    async def plan(task):
        async def unpaid():
            await task.start("slow")
            await task.call("quick")

        await asyncio.gather(task.call(seller.id, capability="paid", price="2"), unpaid())

    with TestServer("limits.open_children_max=1") as muster:
        serve(muster, seller := muster.agent("seller"), paid=lambda task: ran.append("paid"))
        serve(muster, plan=plan, slow=lambda task: task.sleep(10), quick=lambda task: ran.append("quick"))
        muster.fund(5)
        muster.client.submit("plan", budget={"@paid": "1"}, if_spent="wait")
        muster.skip(60)
        assert ran == ["quick"]


def test_a_relay_parks_with_a_hired_child_and_shows_only_the_winner_of_a_race(muster):
    teller = muster.agent("teller")

    def tell(task):
        task.write(task.text)
        task.sleep(600 * len(task.text))
        task.write(".")

    async def plan(task):
        await task.call(teller.id, "A", stream=True)
        await task.race(**{text: task.call(teller.id, text, stream=True) for text in ("slow", "B")})

    serve(muster, teller, tell=tell)
    serve(muster, plan=plan)
    assert muster.run("plan").text == "A.B."
