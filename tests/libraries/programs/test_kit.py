"""The test kit's own tests, for pytest. test-kit.test.mjs has the same for JavaScript."""

import asyncio
import itertools
import time
from dataclasses import dataclass
from datetime import datetime, timedelta
from types import SimpleNamespace

import httpx
import pytest

from muster_agents import InvalidRequest, MusterError, Retry, TaskFailed, TimedOut, Worker
from muster_agents.testing import TestServer

DAY = timedelta(days=1)


@dataclass
class Note:
    text: str


def serve(muster, handler, **stand_ins):
    worker = Worker()
    worker.task("job")(handler)
    muster.serve(worker, **stand_ins)


def test_each_operation_is_cut_short_once_and_the_others_run_once(muster):
    runs = {}

    def handler(task):
        for name in "ab":
            task.step(name, runs.setdefault(task.id, []).append, name)
            task.part({"type": "data", "name": name, "data": 1})
        return task.ask("Which?")

    serve(muster, handler)
    outcome = muster.run_with_crashes("job", answers=lambda question: question["prompt"])
    assert (outcome.result, [part["name"] for part in outcome.parts if part["type"] == "data"]) == (
        "Which?",
        ["a", "b"],
    )
    assert {"".join(names) for names in runs.values()} == {"ab", "aab", "abb"}


def test_it_reports_what_only_a_crash_causes_and_a_mock_of_another_name(muster):
    seen, changed = set(), "argument"

    def handler(task):
        change = changed if task.id in seen else None
        seen.add(task.id)
        task.step("renamed" if change == "name" else "charge", str, change)
        task.step("notify", int)

    serve(muster, handler, steps={"pay": int, "notify": int})
    assert [warning["code"] for warning in muster.run_with_crashes("job").warnings] == ["step_input_changed"]
    changed = "name"
    with pytest.raises(AssertionError, match="did not reach the recorded operations 'charge'"):
        muster.run_with_crashes("job")
    with pytest.warns(UserWarning, match="the mocks 'pay', and the steps 'charge', 'renamed' had no mock"):
        muster.close()


def test_cleanups_have_run_once_in_reverse_order_when_a_run_returns(muster):
    released = {}

    def handler(task):
        task.defer("release", "first")
        task.defer("release", "withdrawn").withdraw()
        task.defer("release", "last")
        return 7

    def release(task):
        # A crash of the cleanup itself repeats its handler, but not its task.
        released.setdefault(task.outcome.task_id, {})[task.id] = (task.text, task.outcome.output)

    serve(muster, handler, children={"release": release})
    assert muster.run("job").task.id in released
    muster.run_with_crashes("job")
    assert {tuple(tasks.values()) for tasks in released.values()} == {(("last", 7), ("first", 7))}


def test_a_cleanup_may_sleep_while_another_waits_for_it(muster):
    released = []

    def handler(task):
        task.defer("release", "first")
        task.defer("release", "last")

    def release(task):
        task.sleep(DAY)
        released.append(task.text)

    serve(muster, handler, children={"release": release})
    muster.run("job")
    muster.skip(3 * DAY)
    assert released == ["last", "first"]


def test_a_crash_finds_what_a_handler_keeps_outside_its_steps(muster):
    counters = {}

    async def handler(task):
        count = next(counters.setdefault(task.id, itertools.count()))
        await task.step("save", lambda: None)
        return count

    serve(muster, handler)
    with pytest.raises(
        AssertionError, match=r"after a crash at the step 'save' of 'job'.*result=0.* became .*result=1"
    ):
        muster.run_with_crashes("job")


def test_skipped_time_ends_sleeps_and_questions_in_their_turn(muster):
    reminders = []

    async def handler(task):
        for day in range(3):
            await task.sleep(DAY)
            await task.step("remind", reminders.append, day)
        return [await task.ask("Well?", default="silence", timeout=DAY) for _ in range(2)]

    serve(muster, handler)
    task = muster.client.submit("job")
    muster.skip(2.5 * DAY)
    assert reminders == [0, 1]
    muster.skip(3 * DAY)
    assert task.result(30) == ["silence", "silence"]


def test_events_are_sent_as_they_are_awaited_through_every_crash_and_a_check_knows_their_waits(muster):
    def awaiting(name):
        async def handler(task):
            await task.url("paid")
            first, second = await asyncio.gather(task.receive(name), task.receive(name))
            return [first.body, second.body, await task.receive(name, timeout=DAY, default="none")]

        worker = Worker()
        worker.task("job")(handler)
        return worker

    muster.serve(awaiting("paid"))
    assert muster.run_with_crashes("job", events={"paid": [1, 2]}).result == [1, 2, "none"]
    with pytest.raises(AssertionError, match="waits for event, but nothing in this test can end"):
        muster.run("job", events={"paid": [1]})
    # A wait that the code no longer reaches is no mismatch.
    assert [muster.check(awaiting(name))[0]["verdict"] for name in ("paid", "sent")] == ["ok", "ok"]


def test_schedules_come_in_their_turn_and_a_crash_neither_starts_nor_posts_twice(muster):
    worker, notes, parents, children = Worker(), [], set(), set()

    @worker.task("note")
    async def note(task, given: Note):
        notes.append(given.text)
        return [given.text, task.options, task.is_instruction]

    worker.task("child")(lambda task: children.add(task.id))

    @worker.task("job")
    def job(task):
        parents.add(task.id)
        task.start("child")
        task.post(Note("posted"), target=note, conversation="c")

    muster.serve(worker)
    muster.run_with_crashes("job")
    assert len(muster.client.conversation("c").turns()) == len(parents)
    assert len(children) == len(parents)

    inner = '{"text": "inner"}'
    muster.client.schedule(
        "daily", note, Note(inner), every=DAY, user="u", conversation="c", options={"n": 1}
    )
    assert muster.skip_to("daily", "u").result == [inner, {"n": 1}, True]
    muster.skip(2.5 * DAY)
    assert notes.count(inner) == 3
    muster.client.pause_schedule("daily", user="u")
    with pytest.raises(AssertionError, match="'daily' is paused"):
        muster.skip_to("daily", "u")
    with pytest.raises(InvalidRequest, match="naive"):
        muster.client.schedule("once", note, Note("x"), at=datetime(2099, 1, 1))


def test_a_turn_that_posts_has_a_conversation_of_its_own_in_each_crash(muster):
    def handler(task):
        if task.is_instruction:
            return "Hello"
        task.set_title("Greeting")
        task.post("Greet")
        return len(task.history())

    serve(muster, handler)
    assert muster.run_with_crashes("job", "Hi", conversation="c").result == 1
    names = [conversation["name"] for conversation in muster.client.conversations(search="greeting")]
    assert len(names) > 2
    assert [found["name"] for found in muster.client.conversations(search="greeting", limit=2)] == names[:2]
    assert {len(muster.client.conversation(name).turns()) for name in names} == {2}


def test_a_signed_webhook_reaches_its_task_at_the_address_that_a_setting_gives():
    async def handler(task):
        await task.step("order", pytest.fail, await task.url("paid"))
        event = await task.receive("paid", timeout=DAY)
        return [event.raw.decode(), event.headers["x-signature"]]

    urls = []
    with TestServer("http.listen=127.0.0.2:0") as muster:
        serve(muster, handler, steps={"order": urls.append})
        task = muster.client.submit("job")
        muster.skip(0)
        assert httpx.URL(urls[0]).host == "127.0.0.2"
        httpx.post(urls[0], content="{ }", headers={"x-signature": "s"}, trust_env=False)
        assert task.result(30) == ["{ }", "s"]


def test_an_answer_wins_against_a_sleep(muster):
    async def handler(task):
        return (await task.race(answer=task.ask("Well?"), late=task.sleep(DAY))).name

    serve(muster, handler)
    assert muster.run("job", answers=[1]).result == "answer"


def test_a_retry_is_not_waited_for_and_a_failure_is_raised(muster):
    def handler(task):
        raise Retry(DAY, "busy")

    serve(muster, handler)
    with pytest.raises(TaskFailed, match="busy"):
        muster.run("job", tries_max=2)


def test_it_says_why_a_task_is_held(muster, monkeypatch):
    serve(muster, lambda task: [task.step("charge", int), task.receive("paid")])
    order = muster.client.submit("job")
    muster.skip(0)
    old_worker, serving = muster._serving.pop()
    old_worker.stop()
    serving.result()

    serve(muster, lambda task: [task.step("pay", int), task.receive("paid")])
    order.notify("paid", None)
    while not order.get().get("hold"):
        time.sleep(0.05)
    faster = SimpleNamespace(monotonic=lambda: 20 * time.monotonic(), sleep=time.sleep)
    monkeypatch.setattr("muster_agents.testing.time", faster)
    with pytest.raises(TimeoutError, match="held at 'charge', because its code has changed"):
        muster.skip(0)


def test_it_says_what_is_missing(monkeypatch):
    with TestServer(timeout=10) as muster:
        serve(muster, lambda task: task.ask("Which?"))
        with pytest.raises(AssertionError, match="no answer is left for the question 'Which"):
            muster.run("job")
        # The kit asks its node without a break until it gives up, so its clock runs faster meanwhile.
        faster = SimpleNamespace(monotonic=lambda: 20 * time.monotonic(), sleep=time.sleep)
        with monkeypatch.context() as patch, pytest.raises(TimeoutError, match="a worker of 'other'"):
            patch.setattr("muster_agents.testing.time", faster)
            muster.run("other")
    with pytest.raises(MusterError, match=r"The test node exited.*no\.such"):
        TestServer("no.such=1")
    monkeypatch.delenv("MUSTER_BIN")
    monkeypatch.setenv("PATH", "")
    with pytest.raises(MusterError, match="Install the package muster-server"):
        TestServer()


def test_new_code_is_checked_against_the_tasks_that_old_code_has_parked(muster):
    def with_steps(*names):
        worker = Worker()
        worker.task("job")(lambda task: [*(task.step(name, int) for name in names), task.approve("Go?")])
        return worker

    muster.serve(with_steps("a"))
    # The server ignores the case of a capability, so the check must too.
    muster.client.submit("Job")
    assert [task["verdict"] for task in muster.check(with_steps("b", "a"))] == ["diverges"]
    assert [task["reason"] for task in muster.check(with_steps("a", "b"))] == ["new_step"]
    assert [task["verdict"] for task in muster.check(with_steps("a", "b"), added={"b": 0})] == ["ok"]


def test_a_receive_that_asyncio_has_timed_out_takes_no_event_in_a_replay(muster):
    async def handler(task):
        first = asyncio.create_task(asyncio.wait_for(task.receive("paid"), 0.2))

        # A running step keeps the task from being parked before the timeout.
        async def outlast():
            await asyncio.wait([first])

        await task.step("outlast", outlast)
        with pytest.raises(asyncio.TimeoutError):
            await first
        await task.sleep(60)
        return [(await task.receive("paid", timeout=1)).body, task.attempt > 1]

    serve(muster, handler)
    task = muster.client.submit("job", "")
    muster.skip(1)
    task.notify("paid", 7)
    muster.skip(120)
    assert task.result() == [7, True]


def test_output_before_a_receive_that_has_timed_out_is_written_once(muster):
    async def handler(task):
        await task.write("Hi")
        with pytest.raises(TimedOut):
            await task.receive("paid", timeout=0.01)
        await task.step("a", lambda: 1)
        await task.step("b", lambda: 1)

    serve(muster, handler)
    assert muster.run_with_crashes("job").text == "Hi"


def test_a_schedule_takes_milliseconds_and_runs_once_if_the_answer_is_lost(muster, monkeypatch):
    client, request, lost = muster.client, httpx.AsyncClient.request, []

    async def lose_first_run(self, method, path, **options):
        answer = await request(self, method, path, **options)
        if str(path).endswith("/run") and not lost:
            lost.append(answer)
            raise httpx.ReadError("lost")
        return answer

    serve(muster, lambda task: None)
    timing = {"every_ms": 86_400_000, "late_ms": 5_000, "spread_ms": 1_000}
    assert timing.items() <= client.schedule("daily", "job", "", **timing).items()
    with pytest.raises(InvalidRequest, match="only one"):
        client.schedule("daily", "job", "", after=1, after_ms=1_000)
    monkeypatch.setattr(httpx.AsyncClient, "request", lose_first_run)
    assert client.run_schedule("daily") == lost[0].json()["data"]
    assert len(client.get_schedule("daily")["runs"]) == 1


def test_a_connection_that_a_module_keeps_still_works_in_the_next_test(muster):
    shared = httpx.AsyncClient(base_url=muster.url, limits=httpx.Limits(keepalive_expiry=None))
    loops = []

    async def handler(task):
        loops.append(asyncio.get_running_loop())
        return (await shared.get("/ready")).status_code

    with TestServer() as earlier:
        serve(earlier, handler)
        earlier.run("job")
    serve(muster, handler)
    assert muster.run("job", tries_max=1).result == 200
    assert loops[0] is loops[1]
