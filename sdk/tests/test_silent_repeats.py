"""No work is repeated, and no value changes, unless the task stops."""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import sys
import threading
import uuid
from typing import Annotated
from unittest import mock

import pydantic
from test_error_handling import HandlerTest, StoredTask

from muster_agents import MusterError, RetryLater, Step, TaskType, Unavailable
from muster_agents._attempt import children, unstopped_steps
from muster_agents._operations import relay, steps
from muster_agents._operations.cleanup_notices import log_if_cleanup_has_moved
from muster_agents._worker import supervisor
from muster_agents._worker.handler import with_type


@dataclasses.dataclass
class Order:
    number: int
    euros: int = 40
    reference: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


class WaitsInsideSteps(HandlerTest):
    def setUp(self):
        super().setUp()
        lingering = mock.patch.multiple(supervisor, _LINGER_MS=1, _SHORT_LINGER_MS=1)
        lingering.start()
        self.addCleanup(lingering.stop)

    async def tool(self, task):
        self.effect("charge")
        await task.write("Wait. ")
        await task.sleep(0.05)
        await task.write("Done.")

    async def test_the_task_is_parked_but_the_step_runs_once(self):
        def in_thread(task):
            self.effect("charge")
            task.write("Wait. ")
            task.sleep(0.05)
            task.write("Done.")

        for tool in (self.tool, lambda task: asyncio.to_thread(in_thread, task.blocking())):

            async def run_tool(task, tool=tool):
                await tool(task)

            async def order(task, run_tool=run_tool):
                await task.step("tool", run_tool, task)

            self.task, self.effects = StoredTask(), []
            self.assertEqual(await self.task.attempt(order), "complete")
            self.assertEqual((self.effects, self.task.text), (["charge"], "Wait. Done."))
            self.assertTrue(self.task.kept_releases)

    async def test_a_repeatable_step_is_dropped_and_runs_again(self):
        async def order(task):
            await task.step(Step("tool", repeatable=True), self.tool, task)

        self.assertEqual(await self.task.attempt(order), "release")
        await asyncio.sleep(0.05)
        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual((self.effects, self.task.text), (["charge"] * 2, "Wait. Done."))

    async def test_a_step_does_not_run_again_because_its_child_s_stream_is_unavailable(self):
        async def events(_path, after):
            yield "stream.joined", {"seq": 0, "truncated": False}
            yield "stream.chunk", {"seq": int(after) + 1, "content": f"After {after}. "}
            if after == "0":
                raise Unavailable("no node answers")
            yield "stream.done", {}

        async def tool(task):
            await task.call("writer", "x", stream=True)

        async def order(task):
            await task.step("tool", tool, task)

        self.task.events = events
        with mock.patch.object(relay, "_FIRST_CHECK_SECONDS", 0.01):
            ending = await self.task.attempt(order)
        self.assertEqual((ending, self.task.text), ("complete", "After 0. After 1. "))

    async def test_an_asyncio_timeout_wakes_the_task(self):
        async def tool(task):
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(task.sleep(3600), 0.2)

        async def order(task):
            await task.step("tool", tool, task)

        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertLessEqual(self.task.kept_releases[0]["sleep_ms"], 200)

    async def test_a_worker_that_cannot_keep_the_task_waits_in_its_slot(self):
        async def order(task):
            await task.step("tool", self.tool, task)

        self.task.can_keep = lambda: False
        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual((self.effects, self.task.kept_releases), (["charge"], []))


class ChangedOutput(HandlerTest):
    async def test_output_that_differs_in_a_replay_replaces_the_stream(self):
        async def answer(task):
            await task.write(f"Draft {min(task.attempt, 2)}. ")
            await task.step("sign", task.write, "Signed. ")
            await self.pause(task)
            await task.step("end", task.write, "End.")

        self.assertEqual(await self.endings(answer, 3), ["release", "release", "complete"])
        self.assertEqual(self.task.text, "Draft 2. Signed. End.")

    async def test_output_that_is_only_split_or_ordered_differently_is_the_same(self):
        async def answer(task):
            for text in ["Dra", "ft. "] if task.attempt == 1 else ["Draft. "]:
                await task.write(text)
            size = {"x": 1, "y": 2} if task.attempt == 1 else {"y": 2, "x": 1}
            await task.part({"type": "data", "name": "size", "data": size})
            await task.step("sign", task.write, "Signed.")
            await self.pause(task)

        self.assertEqual(await self.endings(answer, 2), ["release", "complete"])
        self.assertEqual(self.task.text, "Draft. Signed.")


class SilentRepeats(HandlerTest):
    async def test_a_steps_next_try_waits_for_the_thread_of_its_last_try(self):
        def charge():
            self.effect("begin")
            if len(self.effects) == 1:
                threading.Event().wait(0.1)
            self.effect("end")

        async def order(task):
            await task.step(Step("charge", timeout=0.05, retries=1, backoff=0), charge)

        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual(self.effects, ["begin", "end"] * 2)

    async def test_a_thread_that_does_not_return_stops_the_task_unless_it_has_taken_its_key(self):
        released = threading.Event()
        self.addCleanup(released.set)

        def charge(task, takes_key):
            if takes_key:
                task.idempotency_key()
            released.wait()

        async def order(task, takes_key):
            await task.step(Step("charge", timeout=0.05), charge, task.blocking(), takes_key)

        for takes_key, ending in ((False, "strict_stop"), (True, "TimedOut")):
            with mock.patch.object(unstopped_steps, "_RETURN_SECONDS", 0.01):
                self.assertEqual(
                    await StoredTask().attempt(functools.partial(order, takes_key=takes_key)), ending
                )

    async def test_a_steps_key_is_the_same_after_its_record_is_lost(self):
        async def key_of(task, _changing_argument):
            return await task.idempotency_key()

        async def order(task):
            self.effects.append(await task.step("charge", key_of, task, uuid.uuid4().hex))

        for seed in ("first", "first", "second"):
            await StoredTask(seed).attempt(order)
        self.assertEqual([self.effects.count(key) for key in self.effects], [2, 2, 1])

    async def test_keys_and_tuples_come_back_as_they_were(self):
        value = {1: (2, 3), (4, "5"): None}

        async def order(task):
            self.effects.append(await task.step("read", lambda: value))
            await self.pause(task)

        await self.endings(order, 2)
        self.assertEqual(self.effects, [value, value])

    async def test_a_replay_gets_the_random_default_of_the_first_attempt(self):
        async def order(task, order):
            self.effects.append(order)
            await task.step("charge", lambda: None)
            await self.pause(task)

        self.task.view["input"] = {"number": 7}
        await self.endings(with_type(order, TaskType("order", Order)), 2)
        self.assertEqual(self.effects[0], self.effects[1])

    async def test_a_restored_default_does_not_count_as_sent(self):
        class Line(pydantic.BaseModel):
            reference: str = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)

        class Patch(pydantic.BaseModel):
            lines: list[Line]
            cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)] = 5

        async def update(task, patch):
            self.effects.append((patch.model_dump(), patch.model_dump(exclude_unset=True)))
            await task.step("save", lambda: None)
            await self.pause(task)

        self.task.view["input"] = {"lines": [{}]}
        await self.endings(with_type(update, TaskType("update", Patch)), 2)
        self.assertEqual(self.effects[0], self.effects[1])

    async def test_a_typed_undo_fails_if_the_result_has_another_type(self):
        async def refund(task, order):
            self.effects.append(order and order.number)

        async def ending(input_type, **fields):
            undoing = {"step": "charge", "key": "k", **fields}
            task = StoredTask(outcome={"task_id": "order", "status": "failed", "undoing": undoing})
            return await task.attempt(with_type(refund, TaskType("refund", input_type)))

        self.assertEqual(await ending(Order, finished=True, result="ch_1"), "invalid_input")
        self.assertEqual(await ending(Order | None, finished=True, result="ch_1"), "invalid_input")
        await ending(Order, finished=True, result={"number": 7})
        await ending(Order, finished=False)
        await ending(None, finished=True, result="ch_1")
        self.assertEqual(self.effects, [7, None, None])

    async def test_a_field_that_the_input_s_schema_lacks_is_not_stored(self):
        class Job(pydantic.BaseModel, extra="allow"):
            euros: int = 40

            def model_post_init(self, _context):
                self.token = "secret"

        self.task.view["input"] = {}
        await self.task.attempt(with_type(lambda task, _: task.step("a", lambda: 1), TaskType("job", Job)))
        self.assertEqual(self.task.record("a")["state"]["defaults"], [[["euros"], 40]])

    async def test_a_vote_that_is_opened_again_has_the_same_timeout(self):
        periods = []
        team = str(uuid.uuid4())
        full = MusterError("full", "limit_reached", {"retry_after_ms": 1_000})

        async def open_vote(_method, _path, body):
            periods.append(body["period_s"])
            raise full if len(periods) == 1 else Unavailable("no response")

        async def handler(task):
            await task.vote(team, "Ship?", ["yes", "no"], timeout=60)

        self.task.request = open_vote
        self.task.view["created_at"] = "2020-01-01T00:00:00Z"
        await self.endings(handler, 2)
        self.assertEqual(periods, [60, 59, 59])

    async def test_a_step_that_gets_the_result_of_other_arguments_is_reported_unless_it_has_an_id(self):
        async def order(task):
            await task.step("same", self.effect, "same")
            await task.step(Step("identified", id=1), self.effect, task.attempt)
            await task.step("save", self.effect, task.attempt)
            await self.pause(task)

        await self.task.attempt(order)
        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual((self.effects, self.task.warnings), (["same", 1, 1], ["step_input_changed"]))

    async def test_a_retry_s_message_may_differ_only_in_the_task_s_id(self):
        async def order(task):
            await task.publish("room", {"text": f"order {task.id}", "euros": euros})

        async def request(*_arguments, **_options):
            return {"id": "message"}

        euros = 5
        self.task.request = request
        await self.task.attempt(order)
        retry = self.task.retried("second").retried("third")
        self.assertEqual((await retry.attempt(order), retry.warnings), ("complete", []))

        euros = 6
        retry = retry.retried("fourth")
        self.assertEqual(await retry.attempt(order), "replay_diverged")

    async def test_a_retry_reports_a_step_s_new_arguments_unless_only_the_task_s_id_differs(self):
        async def order(task):
            await task.step("pay", self.effect, {"text": f"order {task.id}", "euros": euros})

        euros = 5
        await self.task.attempt(order)
        retry = self.task.retried("second").retried("third")
        self.assertEqual((await retry.attempt(order), retry.warnings), ("complete", []))

        euros = 6
        retry = retry.retried("fourth")
        self.assertEqual((await retry.attempt(order), retry.warnings), ("complete", ["step_input_changed"]))

    async def test_a_timeout_that_parking_defeats_fails_the_task(self):
        async def with_wait_for(task, seconds):
            await asyncio.wait_for(task.sleep(3600), seconds)

        async def with_block(task, seconds):
            async with asyncio.timeout(seconds):
                await task.sleep(3600)

        async def beside_a_connection(task, seconds):
            pinging = asyncio.create_task(asyncio.wait_for(asyncio.Event().wait(), seconds))
            self.addCleanup(pinging.cancel)
            await task.sleep(3600)

        def ending_of(handler, seconds):
            return StoredTask().attempt(functools.partial(handler, seconds=seconds))

        for handler in [with_wait_for, with_block] if sys.version_info >= (3, 11) else [with_wait_for]:
            self.assertEqual(
                [await ending_of(handler, 60), await ending_of(handler, 7200)], ["Fatal", "release"]
            )
        self.assertEqual(await ending_of(beside_a_connection, 60), "release")

    async def test_a_child_that_stays_blocked_by_a_running_step_is_reported(self):
        async def request(_method, path, _body=None):
            if path.endswith("/queued"):
                return {"for_rule": ["child"], "for_worker": []}
            return [{"child": {"id": "child", "capability": "count", "status": "pending"}}]

        async def poll():
            while not self.task.warnings:  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        async def order(task):
            await asyncio.gather(task.call("count", 1), task.step("poll", poll))

        self.task.request = request
        with mock.patch.multiple(children, _WATCH_SECONDS=0.2, _BLOCKED_MS_MAX=50):
            ending = await asyncio.wait_for(self.task.attempt(order), 30)
        self.assertEqual((ending, self.task.warnings), ("release", ["child_blocked"]))

    async def test_a_cleanup_whose_input_changes_is_not_registered_twice(self):
        async def order(task):
            task._attempt.api.request = mock.AsyncMock(return_value={"id": "cleanup"})
            await task.defer("release", task.attempt)
            await self.pause(task)

        self.assertEqual(await self.endings(order, 2), ["release", "strict_stop"])
        self.task.request.assert_not_called()

    async def test_a_validator_that_accepts_an_input_only_once_does_not_fail_the_task(self):
        @dataclasses.dataclass
        class Ticket:
            seat: int = 1

            def __post_init__(self):
                seats.remove(self.seat)

        seats = {7}
        self.task.view["input"] = {"seat": 7}
        typed = with_type(lambda _task, ticket: ticket.seat, TaskType("book", Ticket))
        self.assertEqual(await self.task.attempt(typed), "complete")

    async def test_the_task_stops_before_an_unordered_message_is_sent_again(self):
        async def order(task):
            async def send(number):
                for _ in range(number * 8):
                    await asyncio.sleep(0)
                await task.publish("room", {"number": number, "attempt": task.attempt})

            await asyncio.gather(send(0), send(1))
            await self.pause(task)

        async def slow_request(_method, _path, body=None, **_options):
            self.effects.append(body)
            await asyncio.sleep(0.02)
            return {"id": "message"}

        self.task.request = slow_request
        self.assertEqual(await self.task.attempt(order), "release")
        # This flag keeps the recorded path from expecting the messages.
        for record in self.task.records.values():
            record["left_behind"] = True
        self.assertEqual((await self.task.attempt(order), len(self.effects)), ("strict_stop", 2))

    async def test_a_handler_s_log_line_is_stored_after_the_filters(self):
        logging.disable(logging.NOTSET)
        logger = logging.Logger("shop")
        logger.addHandler(logging.NullHandler())
        logger.addFilter(lambda record: record.msg != "secret")
        lines = []

        async def order(task):
            logger.warning("secret")
            logger.warning("public")
            lines.extend(line["message"] for line in task._attempt.replay.logs.take())

        await self.task.attempt(order)
        self.assertEqual(lines, ["public"])


class SilentLosses(HandlerTest):
    def logs(self):
        logging.disable(logging.NOTSET)
        return self.assertLogs("muster_agents", "WARNING")

    async def test_a_week_of_retry_later_extends_no_deadline_unless_a_step_has_finished(self):
        def refuse():
            raise RetryLater(3600)

        async def in_handler(_task):
            refuse()

        async def in_step(task):
            await task.step("ask", refuse)

        async def after_progress(task):
            await self.step(task, "poll")
            refuse()

        for handler, extends in ((in_handler, False), (in_step, False), (after_progress, True)):
            task = StoredTask(created_at="2020-01-01T00:00:00.000Z")
            extend = mock.AsyncMock()
            with (
                mock.patch.object(supervisor, "extend_deadline", extend),
                mock.patch.object(steps, "extend_deadline", extend),
            ):
                self.assertEqual((await task.attempt(handler), extend.called), ("release", extends))

    async def test_a_call_that_the_handler_abandons_is_withdrawn(self):
        self.task._create = lambda _: {"child": {"id": "child", "capability": "slow", "status": "pending"}}

        async def order(task):
            calling = asyncio.create_task(task.call("slow"))
            await task._attempt.changed.until(
                lambda: any(wait.children for wait in task._attempt.replay.waits)
            )
            calling.cancel()
            await asyncio.wait([calling])

        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual(self.task.record("slow")["status"], "withdrawn")

    async def test_a_step_after_a_cancellation_is_logged(self):
        async def order(task):
            try:
                task._attempt.end("cancelled", is_lost=True)
                await task.sleep(1)
            finally:
                await self.step(task, "refund")

        with self.logs() as logs:
            await self.task.attempt(order)
            await self.task.current.stop.wait_until_exited()
        self.assertIn("'refund' does not run", logs.output[0])

    def test_a_sticky_cleanup_that_has_moved_is_logged(self):
        with self.logs() as logs:
            for outcome in (None, {"status": "failed"}):
                log_if_cleanup_has_moved(mock.Mock(has_moved=True, task={"id": "task", "outcome": outcome}))
        self.assertEqual(len(logs.output), 1)
