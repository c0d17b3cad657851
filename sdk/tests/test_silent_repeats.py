"""Work that may be repeated, and values that change, are reported on the task."""

import asyncio
import contextlib
import dataclasses
import functools
import logging
import sys
import threading
import uuid
from unittest import mock

from test_error_handling import HandlerTest, StoredTask

from muster_agents import RetryLater, Step, TaskType, TimedOut
from muster_agents._attempt import children, endless_retries, going_on, unstopped_steps
from muster_agents._operations import meters, steps
from muster_agents._operations.cleanup_notices import log_if_cleanup_has_moved
from muster_agents._operations.result_credentials import contains_credential
from muster_agents._worker.handler import with_type


@dataclasses.dataclass
class Order:
    number: int
    euros: int = 40
    reference: str = dataclasses.field(default_factory=lambda: uuid.uuid4().hex)


class SilentRepeats(HandlerTest):
    async def test_a_timed_out_thread_is_reported_but_a_cancelled_coroutine_is_not(self):
        released = threading.Event()
        self.addCleanup(released.set)

        async def order(task):
            for name, function in (("coroutine", asyncio.Event().wait), ("thread", released.wait)):
                with self.assertRaises(TimedOut):
                    await task.step(Step(name, timeout=0.01), function)

        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual(self.task.warnings, ["step_still_running"])

    async def test_a_thread_that_only_waits_does_not_stop_a_strict_worker(self):
        def tool(task):
            threading.Event().wait(0.02)
            task.blocking().sleep(3600)

        async def order(task):
            await task.step("tool", asyncio.to_thread, tool, task)

        self.assertEqual(await self.task.attempt(order, is_strict=True), "release")
        self.assertEqual(self.task.warnings, ["step_restarted"])

    async def test_only_a_slow_call_after_acquire_is_reported(self):
        async def grant_slowly(*_):
            await asyncio.sleep(0.08)

        def outer(task, seconds):
            task.acquire(requests=1)
            threading.Event().wait(seconds)
            task.step("draft", lambda: 1)
            task.sleep(3600)

        async def order(task, seconds):
            await task.step("outer", lambda: outer(task.blocking(), seconds))

        for seconds, warnings in ((0, []), (0.08, ["step_restarted"])):
            task = StoredTask()
            with mock.patch.object(meters, "_wait_for_capacity", grant_slowly):
                self.assertEqual(await task.attempt(functools.partial(order, seconds=seconds)), "release")
            self.assertEqual(task.warnings, warnings)

    async def test_keys_that_become_strings_are_reported(self):
        def annotated() -> dict[int, int]:
            return {1: 2}

        async def order(task):
            return [1 in await task.step("kept", annotated), 1 in await task.step("changed", lambda: {1: 2})]

        await self.task.attempt(order)
        self.assertEqual(
            (self.task.ending["output"], self.task.warnings), ([True, False], ["result_keys_changed"])
        )

    async def test_a_random_default_is_reported(self):
        async def order(task, _order):
            await self.step(task, "charge")
            await self.pause(task)

        self.task.view["input"] = {"number": 7}
        await self.endings(with_type(order, TaskType("order", Order)), 2)
        self.assertEqual(self.task.warnings, ["input_varies"])

    async def test_a_step_that_gets_the_result_of_other_arguments_is_reported_unless_it_has_an_id(self):
        async def order(task):
            await task.step("same", self.effect, "same")
            await task.step(Step("identified", id=1), self.effect, task.attempt)
            await task.step("save", self.effect, task.attempt)
            await self.pause(task)

        await self.task.attempt(order)
        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual((self.effects, self.task.warnings), (["same", 1, 1], ["step_input_changed"]))

    async def test_a_message_that_differs_only_in_the_id_of_a_retry_is_not_reported(self):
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
        self.assertEqual((await retry.attempt(order), retry.warnings), ("complete", ["step_input_changed"]))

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

    async def test_a_timeout_that_parking_defeats_is_reported(self):
        async def with_wait_for(task, seconds):
            await asyncio.wait_for(task.sleep(3600), seconds)

        async def with_block(task, seconds):
            async with asyncio.timeout(seconds):
                await task.sleep(3600)

        async def beside_a_connection(task, seconds):
            pinging = asyncio.create_task(asyncio.wait_for(asyncio.Event().wait(), seconds))
            self.addCleanup(pinging.cancel)
            await task.sleep(3600)

        async def warnings_of(handler, seconds):
            stored = StoredTask()
            ending = await stored.attempt(functools.partial(handler, seconds=seconds), is_strict=True)
            self.assertEqual(ending, "release")
            return stored.warnings

        for handler in [with_wait_for, with_block] if sys.version_info >= (3, 11) else [with_wait_for]:
            self.assertEqual(await warnings_of(handler, 60), ["option_ignored"])
            self.assertEqual(await warnings_of(handler, 7200), [])
        self.assertEqual(await warnings_of(beside_a_connection, 60), [])

    async def test_a_step_that_awaits_other_work_after_an_inner_step_is_not_parked_while_it_acquires(self):
        async def send(task, seconds):
            await self.step(task, "draft")
            if seconds:
                await asyncio.sleep(seconds)
            await task.acquire(requests=1)

        async def ending_after(seconds):
            async def order(task):
                await task.step("send", send, task, seconds)

            stored = StoredTask()
            stored.request = mock.AsyncMock(
                side_effect=[{"wait_ms": ms, "is_spent": False} for ms in (9000, 0)]
            )
            with mock.patch.object(meters, "_SHORT_WAIT_MS", 10):
                return await stored.attempt(order)

        self.assertEqual([await ending_after(0), await ending_after(0.01)], ["release", "complete"])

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

    async def test_a_cleanup_whose_input_changes_is_reported(self):
        async def order(task):
            task._attempt.api.request = mock.AsyncMock(return_value={"id": "cleanup"})
            await task.defer("release", task.attempt)
            await self.pause(task)

        await self.task.attempt(order)
        await self.task.attempt(order)
        self.assertEqual(self.task.warnings, ["step_not_replayed"])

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

    async def test_a_strict_worker_stops_before_an_unordered_message_is_sent_again(self):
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
        with mock.patch.object(going_on, "_QUIET_SECONDS_BEFORE_STOPPING", 0.01):
            endings = await self.endings(order, 2, is_strict=True)
        self.assertEqual((endings, len(self.effects)), (["release", "strict_stop"], 2))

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

    async def test_a_week_of_retry_later_is_reported_unless_a_step_has_finished(self):
        def refuse():
            raise RetryLater(3600)

        async def in_handler(_task):
            refuse()

        async def in_step(task):
            await task.step("ask", refuse)

        async def after_progress(task):
            await self.step(task, "poll")
            refuse()

        for handler, count in ((in_handler, 1), (in_step, 1), (after_progress, 0)):
            task = StoredTask(created_at="2020-01-01T00:00:00.000Z")
            with mock.patch.object(endless_retries, "_ATTEMPTS_MIN", 1):
                self.assertEqual(await task.attempt(handler), "release")
            self.assertEqual(task.warnings, ["limit_restarted"] * count)

    async def test_a_timed_out_step_with_an_undo_is_reported_only_if_it_runs_again(self):
        async def order(task, is_caught):
            with contextlib.suppress(*[TimedOut] * is_caught):
                await task.step(Step("charge", undo="refund", timeout=0.01), asyncio.Event().wait)

        for is_caught, warnings in ((True, []), (False, ["step_still_running"])):
            task = StoredTask()
            await task.attempt(functools.partial(order, is_caught=is_caught))
            self.assertEqual(task.warnings, warnings)

    async def test_a_thread_that_ignores_a_shutdown_is_reported(self):
        released = threading.Event()
        self.addCleanup(released.set)

        def work(task, obeys):
            task._attempt.loop.call_soon_threadsafe(task._attempt.end, "shutdown")
            return task.wait_for_stop() if obeys else released.wait()

        async def order(task, obeys):
            await task.step("work", work, task, obeys)

        for obeys, grace_seconds, warnings in ((True, 60, []), (False, 0.01, ["step_still_running"])):
            task = StoredTask()
            with mock.patch.object(unstopped_steps, "_GRACE_SECONDS", grace_seconds):
                self.assertEqual(await task.attempt(functools.partial(order, obeys=obeys)), "release")
            self.assertEqual(task.warnings, warnings)

    async def test_a_call_that_the_handler_abandons_is_reported(self):
        self.task._create = lambda _: {"child": {"id": "child", "capability": "slow", "status": "pending"}}

        async def order(task):
            calling = asyncio.create_task(task.call("slow"))
            await task._attempt.changed.until(
                lambda: any(wait.children for wait in task._attempt.replay.waits)
            )
            calling.cancel()
            await asyncio.wait([calling])

        self.assertEqual(await self.task.attempt(order), "complete")
        self.assertEqual(self.task.warnings, ["child_left_running"])

    async def test_a_cancelled_step_that_runs_again_is_reported(self):
        async def order(task):
            async def mail():
                if task.attempt == 1:
                    mailing.cancel()
                    await asyncio.Event().wait()

            mailing = asyncio.create_task(task.step("mail", mail))
            await asyncio.wait([mailing])
            await self.pause(task)

        with mock.patch.object(steps, "_TIMEOUT_MARGIN_SECONDS", 0):
            self.assertEqual(await self.endings(order, 2, is_strict=True), ["release", "complete"])
        self.assertEqual(self.task.warnings, ["step_restarted"])

    async def test_only_an_unmistakable_credential_in_a_result_is_reported(self):
        secret = "a1" * 12

        async def order(task):
            await task.step("login", lambda: {"sessions": [{"accessToken": secret}]})

        await self.task.attempt(order)
        self.assertEqual(self.task.warnings, ["credential_stored"])
        self.assertTrue(contains_credential(f"Bearer {secret}"))
        for result in (secret, {"next_page_token": secret}, {"password": "too short"}):
            self.assertFalse(contains_credential(result))

    async def test_a_request_that_passes_a_spent_budget_is_reported(self):
        async def order(task):
            await meters.acquire_mid_step(task._attempt, {"requests": 1})

        with mock.patch.object(meters, "_try_acquire", return_value=3_600_000):
            await self.task.attempt(order)
        self.assertEqual(self.task.warnings, ["rule_not_enforced"])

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

    async def test_steps_that_differ_only_in_an_incomparable_keyword_default_are_logged(self):
        async def order(task):
            for name, gateway in [("comparable", 1)] * 2 + [("opaque", object()), ("opaque", object())]:

                def pay(euros, *, gateway=gateway):
                    return euros

                await task.step(name, pay, 5)
            await self.pause(task)

        with self.logs() as logs:
            await self.endings(order, 2)
        self.assertEqual(["named 'opaque'" in line for line in logs.output], [True])
