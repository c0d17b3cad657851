"""Runs handlers that catch errors through several attempts, against a model of the server."""

import asyncio
import contextlib
import dataclasses
import itertools
import logging
import threading
import unittest
from unittest import mock

from server import over_the_wire

from muster_agents import Fatal, InvalidRequest, MusterError, Step, SyncTask, TaskFailed
from muster_agents._attempt import going_on
from muster_agents._attempt.attempt import Attempt
from muster_agents._operations import waits
from muster_agents._worker.handler import run_handler
from muster_agents._worker.supervisor import supervise

ENDED_AT = "2027-01-01T00:00:00Z"


class StoredTask:
    """The transport and the REST API of one task. A child ends as soon as it is created."""

    negotiator = None
    clock_lead_ms = 0

    def __init__(self, id="first-task", **fields):
        self.api = self
        self.view = {"id": id, "input": None, "external_client": None, "client_agent_id": "client", **fields}
        self.records = {}
        self.warnings = []
        self.children = []
        self.rejected_targets = set()
        self.requests = []
        self.text = ""
        self.ending = {}
        self.key_seed = id
        self.kept_releases = []
        self._permanent_chars = 0
        self._attempts = itertools.count(1)

    async def attempt(self, handler):
        """Runs one attempt, and returns its last action, or the type of its error."""
        self.current = Attempt(self, self._claim())
        self._last_action = None
        await supervise(self.current, lambda: run_handler(handler, self.current))
        return self.ending["error"]["type"] if self._last_action == "fail" else self._last_action

    def _claim(self):
        self._is_new_claim = True
        records = over_the_wire([self.records[number] for number in sorted(self.records)])
        return {
            "task": self.view,
            "attempt": next(self._attempts),
            "last_seq": len(self.text),
            "key_seed": self.key_seed,
            "records": {"records": records, "next": None},
        }

    @property
    def stop(self):
        """The code of the last stop, and whether the server would hold the task."""
        return self.ending["error"]["details"]["warning"], self.ending["diverged"]

    def retried(self, id):
        retry = StoredTask(id, earlier_task_ids=[*self.view.get("earlier_task_ids", ()), self.view["id"]])
        retry.children = self.children
        retry.key_seed = self.key_seed
        for number, record in self.records.items():
            if record["status"] in ("completed", "caught"):
                retry.records[number] = {**record, "attempt": 0}
                retry.records[number].pop("marks", None)
        return retry

    def record(self, name):
        return next(record for record in self.records.values() if record["name"] == name)

    def needs_slot(self):
        return True

    def chunk_interval(self):
        return 0

    def can_keep(self):
        return True

    async def keep(self, attempt):
        await asyncio.sleep(self.kept_releases[-1]["sleep_ms"] / 1000)
        attempt.keeping.take_claim(self._claim())

    async def send(self, action, payload):
        payload = over_the_wire(payload)
        self.records |= {record["number"]: record for record in payload.get("records", ())}
        self.warnings += [warning["code"] for warning in payload.get("warnings", ())]
        if action == "stream_chunk":
            self._append(payload)
        if payload.get("keep"):
            self.kept_releases.append(payload)
        elif action in ("complete", "fail", "release"):
            self._last_action = action
            self.ending = payload

    def _append(self, chunk):
        if chunk.get("restart"):
            self._permanent_chars = 0
        if chunk.get("restart") or (self._is_new_claim and not chunk.get("resume")):
            self.text = self.text[: self._permanent_chars]
        self._is_new_claim = False
        self.text += chunk.get("content", "")
        if chunk.get("part") == {"type": "step"} and not chunk.get("resume"):
            self._permanent_chars = len(self.text)

    async def request(self, _method, path, body=None, **_query):
        route = path.rpartition("/")[2]
        self.requests.append((route, body))
        if route in self.rejected_targets:
            raise InvalidRequest("too many", "limit_exceeded")
        if route == "records":
            return {"records": [], "next": None}
        return [self._create(child["task"]) for child in body["children"]] if route == "children" else {}

    def _create(self, request):
        if request["capability"] in self.rejected_targets:
            return {"refusal": {"reason": "insufficient_funds", "message": "too dear"}}
        self.children.append((request["capability"], request.get("input")))
        child = {"id": f"child-{len(self.children)}", "capability": request["capability"]}
        outcome = {
            "status": "completed",
            "output": "done",
            "error": None,
            "completed_at": ENDED_AT,
        }
        return {"child": {**child, **outcome}}


class Declined(Exception):
    def __init__(self, gateway=None):
        super().__init__("declined")
        self.gateway = gateway


class Gateway:
    """The copy of an error cannot contain this object, because the object holds a connection."""

    is_final = True

    def close(self):
        pass


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    code: int


class HandlerTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self):
        self.task = StoredTask()
        self.effects = []
        self.failures = {}
        logging.disable()
        self.addCleanup(logging.disable, logging.NOTSET)
        quiet = mock.patch.multiple(going_on, _QUIET_SECONDS=0.01, _QUIET_SECONDS_IF_PARALLEL=0.01)
        quiet.start()
        self.addCleanup(quiet.stop)

    def effect(self, name):
        """Raises the error under this name in `failures` once, and otherwise notes the effect."""
        if error := self.failures.pop(name, None):
            raise error
        self.effects.append(name)

    def step(self, task, name):
        return task.step(name, self.effect, name)

    async def pause(self, task):
        """Parks the first attempt."""
        if task.attempt == 1:
            task._attempt.park_for(1)
            await task.sleep(0)

    async def endings(self, handler, count):
        return [await self.task.attempt(handler) for _ in range(count)]


class CaughtErrors(HandlerTest):
    async def test_a_copy_takes_the_recorded_branch(self):
        self.failures = {"charge": Frozen(51)}

        async def order(task):
            try:
                await self.step(task, "charge")
            except Frozen as error:
                await self.step(task, f"invoice {error.code}")
            await self.pause(task)

        self.assertEqual(await self.endings(order, 2), ["release", "complete"])
        self.assertEqual((self.effects, self.task.warnings), (["invoice 51"], []))

    async def test_a_copy_that_takes_another_branch_stops_the_task(self):
        for other_branch in ("raise", "read", "step", "return"):

            async def order(task, other_branch=other_branch):
                try:
                    await self.step(task, "charge")
                except Declined as error:
                    await self.step(task, "log")
                    if type(error.gateway) is Gateway:
                        await self.step(task, "invoice")
                    elif other_branch == "raise":
                        raise
                    elif other_branch == "step":
                        await self.step(task, "charge again")
                    elif other_branch == "read":
                        raise Fatal("no gateway") from error
                await self.pause(task)

            with self.subTest(other_branch):
                self.setUp()
                self.failures = {"charge": Declined(Gateway())}
                self.assertEqual(await self.endings(order, 2), ["release", "replay_diverged"])
                self.assertIn("'charge' failed with Declined", self.task.ending["error"]["message"])
                self.assertEqual(
                    (self.effects, self.task.record("charge")["status"]), (["log", "invoice"], "caught")
                )

    async def test_a_value_that_the_copy_lacks_cannot_change_the_result(self):
        self.failures = {"charge": Declined(Gateway())}

        async def order(task):
            try:
                await self.step(task, "charge")
            except Declined as error:
                await self.step(task, "invoice")
                await self.pause(task)
                return getattr(error.gateway, "is_final", False)

        self.assertEqual(await self.endings(order, 2), ["release", "replay_diverged"])
        self.assertIn("the error of step 'charge'", self.task.ending["error"]["message"])
        self.assertEqual(self.task.record("charge")["status"], "caught")

    async def test_a_gap_in_the_copy_stops_the_task_only_if_the_handler_reads_it(self):
        def twin():
            return type("Twin", (Exception,), {})

        twins = [twin(), twin()]
        for failure, describe, ending in [
            (Declined(Gateway()), lambda error: isinstance(error.gateway, Gateway), "complete"),
            (Declined(Gateway()), str, "complete"),
            (Declined(lambda: True), lambda error: callable(error.gateway), "complete"),
            (Declined(Gateway()), lambda error: f"{error.gateway}", "replay_diverged"),
            (twins[0](), lambda error: isinstance(error, twins[0]), "replay_diverged"),
        ]:

            async def order(task, describe=describe):
                try:
                    await self.step(task, "charge")
                except Exception as error:
                    description = describe(error)
                await self.pause(task)
                return description

            with self.subTest(describe(failure)):
                self.setUp()
                self.failures = {"charge": failure}
                self.assertEqual(await self.endings(order, 2), ["release", ending])
                self.assertEqual(self.task.ending.get("output") == describe(failure), ending == "complete")

    async def test_a_failure_is_stored_before_the_fallback_has_its_effect(self):
        self.failures = {"charge": Declined()}

        async def order(task):
            try:
                await self.step(task, "charge")
            except Declined:
                return await task.step("invoice", lambda: self.task.record("charge")["status"])

        await self.task.attempt(order)
        self.assertEqual(self.task.ending["output"], "caught")

    async def test_a_refund_that_fails_is_tried_again_instead_of_the_caught_step(self):
        self.failures = {"ship": OSError(), "refund": OSError()}

        def order(task: SyncTask):
            try:
                self.step(task, "ship")
            except OSError:
                self.step(task, "refund")
                raise Fatal("rolled back") from None

        self.assertEqual(await self.endings(order, 2), ["OSError", "Fatal"])
        self.assertEqual(self.effects, ["refund"])

    async def test_parallel_refunds_that_fail_do_not_reopen_the_caught_step(self):
        self.failures = {"ship": OSError(), "refund": OSError()}

        async def order(task):
            try:
                await self.step(task, "ship")
            except OSError:
                undos = [self.step(task, "refund"), self.step(task, "release")]
                if errors := list(filter(None, await asyncio.gather(*undos, return_exceptions=True))):
                    raise RuntimeError("the rollback is incomplete") from errors[0]
                raise Fatal("rolled back") from None

        self.assertEqual(await self.endings(order, 2), ["RuntimeError", "Fatal"])
        self.assertEqual((self.effects, self.task.warnings), (["release", "refund"], []))

    async def test_the_partial_output_of_a_caught_step_is_taken_back(self):
        async def draft(task):
            await task.write("Half a sen")
            raise Declined

        for how, expected in [("step", "Hi. Whole."), ("write", "Hi. Whole."), ("return", "Hi. ")]:

            async def answer(task, how=how):
                await task.write("Hi. ")
                try:
                    await task.step("outer", task.step, "draft", draft, task)
                except Declined:
                    if how == "step":
                        await task.step("fallback", task.write, "Whole.")
                    elif how == "write":
                        await task.write("Whole.")

            with self.subTest(how):
                self.setUp()
                self.assertEqual(await self.endings(answer, 2), ["release", "complete"])
                self.assertEqual((self.task.text, self.task.warnings), (expected, []))

    async def test_permanent_output_of_a_caught_step_is_taken_back(self):
        async def draft(task):
            await task.step("title", task.write, "Title")
            raise Declined

        async def answer(task):
            await task.step("greet", task.write, "Hi. ")
            with self.assertRaises(Declined):
                await task.step("draft", draft, task)
            await task.write("Sorry.")

        self.assertEqual(await self.endings(answer, 2), ["release", "complete"])
        self.assertEqual(self.task.text, "Hi. Sorry.")


class StepsAfterFailures(HandlerTest):
    async def notify_and_raise(self, task):
        try:
            await self.step(task, "ship")
        except OSError:
            await self.step(task, "notify")
            raise

    async def test_a_step_that_reverses_nothing_allows_another_try(self):
        async def order(task):
            try:
                await self.step(task, "ship")
            except OSError:
                await task.step(Step("notify", reverses_nothing=True), self.effect, "notify")
                raise

        self.failures = {"ship": OSError()}
        self.assertEqual(await self.endings(order, 2), ["OSError", "complete"])
        self.assertEqual(self.effects, ["notify", "ship"])

    async def test_another_step_stops_a_handler_and_a_step_with_retries(self):
        async def in_step(task):
            await task.step(Step("order", retries=1, backoff=0), self.notify_and_raise, task)

        for handler in (self.notify_and_raise, in_step):
            with self.subTest(handler.__name__):
                self.setUp()
                self.failures = {"ship": OSError("closed")}
                self.assertEqual(await self.task.attempt(handler), "strict_stop")
                self.assertFalse(self.task.ending["retry"])
                self.assertEqual(self.task.ending["error"]["details"]["cause"]["message"], "closed")
                self.assertTrue(self.task.record("notify")["cleanup"])

    async def test_a_refunded_order_is_not_shipped_if_the_report_of_its_stop_is_lost(self):
        self.failures = {"ship": OSError()}

        async def order(task):
            try:
                await self.step(task, "ship")
            except OSError:
                await self.step(task, "refund")
                raise

        self.assertEqual(await self.endings(order, 2), ["strict_stop", "strict_stop"])
        self.assertEqual(self.effects, ["refund"])

    async def test_a_refund_that_fails_may_still_have_had_its_effect(self):
        self.failures = {"ship": OSError(), "refund": TimeoutError()}

        async def order(task):
            try:
                await self.step(task, "ship")
            except OSError:
                with contextlib.suppress(TimeoutError):
                    await self.step(task, "refund")
                raise

        self.assertEqual(await self.task.attempt(order), "strict_stop")
        self.assertEqual(self.task.stop, ("step_after_failure", False))
        self.assertTrue(self.task.record("refund")["cleanup"])

    async def test_a_refund_after_the_handlers_own_error_is_noticed_in_the_next_try(self):
        async def order(task):
            with self.assertRaises(Declined):
                await self.step(task, "coupon")
            await self.step(task, "charge")
            try:
                self.effect("check")
            except OSError:
                await self.step(task, "refund")
                raise
            await self.step(task, "ship")

        self.failures = {"coupon": Declined(Gateway()), "check": OSError()}
        self.assertEqual(await self.endings(order, 2), ["OSError", "strict_stop"])
        self.assertEqual(
            (self.effects, self.task.stop[0]), (["charge", "refund", "check"], "step_not_replayed")
        )


async def call(task, target, input, **options):
    return await task.call(target, input, **options)


async def start(task, target, input, **options):
    return await task.start(target, input, **options)


async def map_one(task, target, input, **options):
    return [result async for result in task.map(target, [input], **options)]


class Children(HandlerTest):
    def each_way(self, test):
        async def run_all():
            for create in (call, start, map_one):
                with self.subTest(create.__name__):
                    self.setUp()
                    await test(create)

        return run_all()

    async def test_a_caught_rejection_is_raised_again_after_its_cause_has_gone(self):
        async def test(create):
            async def buy(task):
                try:
                    await create(task, "dear", 1)
                except InvalidRequest as error:
                    await create(task, "cheap", error.code)
                await self.pause(task)

            self.task.rejected_targets = {"dear"}
            self.assertEqual(await self.task.attempt(buy), "release")
            self.task.rejected_targets = set()
            self.assertEqual(await self.task.attempt(buy), "complete")
            self.assertEqual(self.task.children, [("cheap", {"text": "insufficient_funds"})])

        await self.each_way(test)

    async def test_a_caught_invalid_option_does_not_stop_a_replay(self):
        for create in (call, map_one):

            async def buy(task, create=create):
                try:
                    await create(task, "dear", 1, metadata={"unserializable": object()})
                except Fatal:
                    await task.step("note", self.effect, "note")
                await self.pause(task)

            with self.subTest(create.__name__):
                self.setUp()
                self.assertEqual(await self.endings(buy, 2), ["release", "complete"])
                self.assertEqual((self.task.children, self.task.warnings), ([], []))

    async def test_an_uncaught_rejection_is_asked_again_in_the_next_try(self):
        async def test(create):
            async def buy(task):
                await create(task, "dear", 1)

            self.task.rejected_targets = {"dear"}
            self.assertEqual(await self.task.attempt(buy), "insufficient_funds")
            self.task.rejected_targets = set()
            self.assertEqual(await self.endings(buy, 2), ["complete", "complete"])
            self.assertEqual((self.task.children, self.task.warnings), ([("dear", 1)], []))

        await self.each_way(test)

    async def test_the_id_of_a_retry_is_not_a_new_input(self):
        for create in (call, map_one):

            async def order(task, create=create):
                await create(task, "pay", {"reference": f"order/{task.id}"})
                await task.step(Step("mail", id=task.id), self.effect, "mail")
                if task.id != task.work_id:
                    await create(task, "ship", [task.id, task.work_id], id="shipment")

            with self.subTest(create.__name__):
                self.setUp()
                for id in ("second-task", "third-task", "fourth-task"):
                    self.assertEqual(await self.task.attempt(order), "complete")
                    self.task = self.task.retried(id)
                expected = [
                    ("pay", {"reference": "order/first-task"}),
                    ("ship", ["second-task", "first-task"]),
                ]
                self.assertEqual((self.task.children, self.effects), (expected, ["mail"]))

    async def test_a_changed_input_stops_before_the_child_is_created(self):
        async def test(create):
            async def order(task):
                await create(task, "pay", task.attempt)
                await self.pause(task)

            self.assertEqual(await self.endings(order, 2), ["release", "strict_stop"])
            self.assertEqual((len(self.task.children), self.task.stop), (1, ("child_input_changed", True)))

        await self.each_way(test)

    async def test_a_new_input_waits_for_a_slower_branch_that_matches_the_record(self):
        async def later(task):
            await asyncio.sleep(0.05)
            await task.call("pay", "recorded")

        async def order(task):
            await asyncio.gather(later(task), *([task.call("pay", "new")] if task.attempt > 1 else []))
            await self.pause(task)

        with mock.patch.multiple(going_on, _QUIET_SECONDS=60, _QUIET_SECONDS_IF_PARALLEL=60):
            self.assertEqual(await self.endings(order, 2), ["release", "complete"])
        self.assertEqual((len(self.task.children), self.task.warnings), (2, []))

    async def test_a_key_is_rejected(self):
        async def test(create):
            async def order(task):
                await create(task, "pay", 1, key="invoice-7")

            self.assertEqual((await self.task.attempt(order), self.task.children), ("invalid_payload", []))

        await self.each_way(test)

    async def test_the_partial_output_of_a_failed_child_is_taken_back(self):
        async def events(_path, _after):
            yield "stream.joined", {"truncated": False, "seq": 0}
            yield "stream.chunk", {"seq": 1, "content": "Half a sen", "kind": "chat"}
            yield "stream.error", {"error": {}}

        async def answer(task):
            try:
                await task.call("write", stream=True)
            except TaskFailed:
                await task.write("Whole.")

        failed = {
            "id": "child",
            "capability": "write",
            "status": "failed",
            "error": {"type": "Fatal"},
            "completed_at": ENDED_AT,
        }
        self.task.events = events
        self.task._create = lambda _: {"child": failed}
        self.assertEqual(await self.task.attempt(answer), "release")
        self.assertEqual(self.task.text, "Half a sen")
        self.assertEqual((await self.task.attempt(answer), self.task.text), ("complete", "Whole."))


class Rejections(HandlerTest):
    async def falls_back_once(self, operation):
        async def order(task):
            try:
                await operation(task)
            except (Fatal, TypeError):
                await self.step(task, "fallback")
            await self.pause(task)

        self.assertEqual(await self.endings(order, 2), ["release", "complete"])
        self.assertEqual((self.effects, self.task.warnings), (["fallback"], []))

    async def test_a_sleep_beyond_the_deadline_is_rejected_again_in_a_replay(self):
        with mock.patch.object(waits, "extend_deadline", side_effect=[False, True]):
            await self.falls_back_once(lambda task: task.sleep(0.001))

    async def test_a_call_that_the_library_rejects_is_rejected_again_in_a_replay(self):
        await self.falls_back_once(lambda task: task.call("pay", [1], options={"fast": True}))


class Closures(HandlerTest):
    async def book_in_orders(self, *orders):
        """Books the items of each order in one attempt, and returns how the last attempt ended."""

        async def trip(task):
            booked = {}
            for item in orders[task.attempt - 1]:
                # The attempt's number is captured too, and differs in each replay.
                booked[item] = await task.step("book", lambda item=item, number=task.attempt: item.upper())
            return booked

        return (await self.endings(trip, len(orders)))[-1]

    async def test_reordered_closures_get_their_own_results(self):
        self.assertEqual(await self.book_in_orders("abc", "cabd"), "complete")
        self.assertEqual(self.task.ending["output"], {item: item.upper() for item in "abcd"})

    async def test_a_result_that_went_to_another_closure_stops_the_task(self):
        self.assertEqual(await self.book_in_orders("a", "ba"), "replay_diverged")

    async def test_a_captured_list_that_steps_append_to_does_not_reorder_them(self):
        async def count(task):
            seen = []
            return [
                await task.step("add", lambda: seen.append(1) or task.attempt)
                for _ in range(task.attempt * 3)
            ]

        self.assertEqual(await self.endings(count, 3), ["complete"] * 3)
        self.assertEqual(self.task.ending["output"], [1, 1, 1, 2, 2, 2, 3, 3, 3])


class Undos(HandlerTest):
    async def test_an_undo_is_registered_with_the_steps_key(self):
        async def charge(task):
            return [route for route, _ in self.task.requests], await task.idempotency_key()

        async def order(task):
            self.routes, self.key = await task.step(Step("charge", undo="refund"), charge, task)

        self.assertEqual(await self.endings(order, 2), ["complete", "complete"])
        expected = {"attempt": 1, "step": "/step:charge#1", "key": self.key, "capability": "refund"}
        self.assertEqual(self.routes, ["undos"])
        self.assertEqual([body for route, body in self.task.requests if route == "undos"], [expected])

    async def test_a_step_does_not_run_if_the_server_rejects_its_undo(self):
        async def order(task):
            try:
                await task.step(Step("charge", undo="refund"), self.effect, "charge")
            except MusterError:
                await self.step(task, "invoice")

        self.task.rejected_targets = {"undos"}
        self.assertEqual((await self.task.attempt(order), self.effects), ("limit_exceeded", []))

    async def test_a_step_that_outlives_its_attempt_is_reported_with_its_result(self):
        may_return = threading.Event()

        def charge():
            self.task.current.loop.call_soon_threadsafe(
                lambda: self.task.current.end("cancelled", is_lost=True)
            )
            may_return.wait(60)
            return "receipt"

        async def async_order(task):
            await task.step(Step("charge", undo="refund"), charge)

        def sync_order(task):
            task.step(Step("charge", undo="refund"), charge)

        for handler in (async_order, sync_order):
            with self.subTest(handler.__name__):
                self.setUp()
                may_return.clear()
                await self.task.attempt(handler)
                self.assertEqual([route for route, _ in self.task.requests], ["undos", "stopping"])
                may_return.set()
                await self.task.current.stop_reports.report()
                result = {"step": "/step:charge#1", "result": "receipt", "state": {}}
                self.assertEqual(self.task.requests[-1], ("stopped", {"attempt": 1, "results": [result]}))

    async def test_a_cancellation_lets_an_async_step_finish_before_its_undo(self):
        may_return = asyncio.Event()

        async def charge():
            self.task.current.end("cancelled", is_lost=True)
            await may_return.wait()
            return "receipt"

        async def order(task):
            await task.step(Step("charge", undo="refund"), charge)
            self.effect("ship")

        await self.task.attempt(order)
        self.assertEqual([route for route, _ in self.task.requests], ["undos", "stopping"])
        may_return.set()
        await self.task.current.stop_reports.report()
        result = {"step": "/step:charge#1", "result": "receipt", "state": {}}
        self.assertEqual(self.task.requests[-1], ("stopped", {"attempt": 1, "results": [result]}))
        self.assertEqual(self.effects, [])

    async def test_a_step_with_an_undo_finishes_although_the_handler_has_stopped_waiting(self):
        async def charge():
            has_begun.set()
            await may_return.wait()
            self.effect("charge")

        async def timeout(task):
            await task.step(Step("charge", undo="refund", timeout=0.01), charge)

        async def race(task):
            await task.race(charge=task.step(Step("charge", undo="refund"), charge), other=has_begun.wait())

        async def cancel(task):
            charging = asyncio.ensure_future(task.step(Step("charge", undo="refund"), charge))
            await has_begun.wait()
            charging.cancel()

        for handler in (timeout, race, cancel):
            with self.subTest(handler.__name__):
                self.setUp()
                has_begun, may_return = asyncio.Event(), asyncio.Event()
                await self.task.attempt(handler)
                self.assertEqual([route for route, _ in self.task.requests], ["undos", "stopping"])
                may_return.set()
                await self.task.current.stop_reports.report()
                self.assertEqual(self.effects, ["charge"])
                self.assertNotIn("interrupted", self.task.requests[-1][1])

    async def test_a_step_whose_request_may_still_arrive_is_reported_as_interrupted(self):
        async def request():
            await asyncio.get_running_loop().create_future()

        async def order(task):
            await task.step(Step("charge", timeout=0.01), request)

        await self.task.attempt(order)
        await self.task.current.stop_reports.report()
        stopped = {"attempt": 1, "interrupted": True, "results": []}
        self.assertEqual(self.task.requests, [("stopping", {"attempt": 1}), ("stopped", stopped)])

    async def test_a_cancellation_interrupts_a_step_without_an_undo_and_reports_that(self):
        async def charge():
            self.task.current.end("cancelled", is_lost=True)
            await asyncio.get_running_loop().create_future()

        async def order(task):
            await task.step("charge", charge)

        await self.task.attempt(order)
        await self.task.current.stop_reports.report()
        self.assertEqual(
            self.task.requests[-1], ("stopped", {"attempt": 1, "interrupted": True, "results": []})
        )

    async def test_an_undo_reads_the_result_as_the_step_returned_it(self):
        result = {
            "result": {"$muster": "tuple", "value": [1]},
            "state": {"tagged": True, "language": "Python"},
        }
        undoing = {"step": "charge", "key": "key", "finished": True, **result}
        self.task = StoredTask(outcome={"task_id": "order", "status": "failed", "undoing": undoing})
        await self.task.attempt(lambda task: repr(task.undoing))
        self.assertEqual(
            self.task.ending["output"], "Undoing(step='charge', key='key', finished=True, result=(1,))"
        )
