"""Wrong options and misspelt input fields are errors, and another owner gets only what was meant for it."""

import asyncio
import contextlib
import dataclasses
import uuid
from concurrent.futures import ThreadPoolExecutor
from typing import Literal
from unittest import mock

import pydantic
from test_error_handling import Declined, HandlerTest, StoredTask

from muster_agents import AsyncClient, Client, Fatal, RejectedOption, Retry, Step, TaskType, Worker
from muster_agents._rest.api import Api
from muster_agents._shared.errors import make_fatal
from muster_agents._typed.codecs import codec_of
from muster_agents._typed.misspelt_fields import misspelt_fields
from muster_agents._typed.task_type import encode_output
from muster_agents._worker.handler import Registration, call_handler, with_type

UNUSED_ADDRESS = ("http://127.0.0.1:1", "key")


@dataclasses.dataclass
class Card:
    kind: Literal["card"]
    due_at: int = 40


@dataclasses.dataclass
class Voucher:
    kind: Literal["voucher"]
    dueat: int = 0


@dataclasses.dataclass
class Checkout:
    payments: list[Card | Voucher] | None = None
    dry_run: bool = False


class User(pydantic.BaseModel, populate_by_name=True):
    user_name: str = pydantic.Field("", alias="userName")
    key: str = pydantic.Field(default_factory=lambda: uuid.uuid4().hex)


class Mistakes(HandlerTest):
    def test_a_wrong_option_of_a_client_or_a_worker_is_rejected_before_any_request(self):
        client = Client(*UNUSED_ADDRESS)
        for call, message in [
            (lambda: Worker(stirct=True), "Did you mean 'strict'"),
            (lambda: Worker().task("write", prize="4"), "Did you mean 'price'"),
            (lambda: Step("charge", undos="refund"), "Did you mean 'undo'"),
            (lambda: client.submit("job", user_id="u"), "Did you mean 'user'"),
            (lambda: client.submit("job", if_busy="reject"), "the task has no `conversation`"),
            (lambda: client.conversation("chat").send("Hi", ifBusy="reject"), "Did you mean 'if_busy'"),
            (lambda: client.schedule("daily", "job", crone="@daily"), "Did you mean 'cron'"),
            (lambda: client.rule("daily", budget=1), "The options are every, "),
            (lambda: client.task("id").cancel(descendents=True), "Did you mean 'descendants'"),
        ]:
            with (
                mock.patch.object(Api, "request") as request,
                self.assertRaisesRegex(RejectedOption, message),
            ):
                call()
            request.assert_not_called()

    async def test_a_wrong_option_in_a_handler_fails_the_task_without_another_try(self):
        for call, message in [
            (lambda task: task.step("charge", lambda **_: 1, undo="refund"), "`undo` has no effect"),
            (lambda task: task.approve("Pay?", too="owner"), "Did you mean 'to'"),
            (lambda task: task.call("child", max_prize=1), "Did you mean 'max_price'"),
            (lambda task: task.start("child", parent_task_id="other"), "`parent_task_id` has no effect"),
            (lambda task: asyncio.to_thread(task.keep, 1), "keep() has no effect"),
        ]:

            async def order(task, call=call):
                await call(task)

            stored = StoredTask(parent_task_id="parent")
            await stored.attempt(order)
            self.assertEqual((stored.ending["retry"], stored.records, stored.requests), (False, {}, []))
            self.assertIn(message, stored.ending["error"]["message"])

    async def test_a_replay_passes_a_recorded_operation_with_a_wrong_option_but_not_a_new_one(self):
        async def order(task):
            options = {"max_prize": 1} if task.attempt > 1 else {}
            await task.call("charge", **options)
            await self.pause(task)
            await self.step(task, "pack")
            with contextlib.suppress(Exception):
                await task.call("ship", **options)

        self.assertEqual(await self.endings(order, 2), ["release", "invalid_payload"])
        self.assertEqual((self.task.children, self.effects), ([("charge", None)], ["pack"]))

    async def test_a_field_that_differs_only_in_case_or_separators_makes_the_input_invalid(self):
        async def order(_task, _checkout):
            pass

        async def details_for(input):
            stored = StoredTask(input=input)
            await stored.attempt(with_type(order, TaskType("order", Checkout)))
            details = stored.ending.get("error", {}).get("details", {})
            return details.get("field"), details.get("for_client")

        part = {"type": "data", "data": {}}
        for input, expected in [
            ({"dryRun": True}, ("dryRun", True)),
            ({"payments": [{"kind": "card", "dueat": 5}]}, ("payments[].dueat", True)),
            ({"message": {"parts": [part, part]}}, ("", True)),
            ({"colour": "red", "payments": [{"kind": "voucher", "dueat": 5}]}, (None, None)),
        ]:
            self.assertEqual(await details_for(input), expected)

    async def test_a_parked_task_replays_although_its_input_has_a_misspelt_field(self):
        async def order(task, _checkout=None):
            await self.step(task, "charge")
            await self.pause(task)

        self.task.view["input"] = {"dryRun": True}
        await self.task.attempt(order)
        self.assertEqual(await self.task.attempt(with_type(order, TaskType("order", Checkout))), "complete")

    def test_only_ten_fields_are_checked(self):
        checkout = codec_of(Checkout, "the input")
        codec = mock.Mock(wraps=checkout, schema=checkout.schema)
        sent = {"dry_run" + "_" * count: True for count in range(1, 200)}
        self.assertEqual((len(misspelt_fields(codec, sent)), codec.read.call_count), (10, 10))

    def test_undeclared_output_fields_are_removed_and_aliases_stay(self):
        cards = TaskType("cards", int, list[Card])
        self.assertEqual(encode_output(cards, [{"kind": "card", "pin": "secret"}]), [{"kind": "card"}])
        user = TaskType("user", int, User)
        self.assertEqual(encode_output(user, {"user_name": "ann", "hash": "secret"}), {"user_name": "ann"})

    async def test_only_the_handlers_own_fatal_and_retry_are_marked_as_written_for_the_client(self):
        def fail(error):
            raise error

        @dataclasses.dataclass
        class SoldOut(Fatal):
            item: str

        wrapped = Declined()
        make_fatal(wrapped)
        for call, is_shared in [
            (lambda _: fail(SoldOut("tea")), True),
            (lambda task: task.step("reserve", fail, Fatal("sold out")), True),
            (lambda _: fail(Retry(1, "busy")), True),
            (lambda _: fail(ValueError("the password is wrong")), False),
            (lambda _: fail(wrapped), False),
            (lambda task: task.step("private", None), False),
        ]:

            async def order(task, call=call):
                await call(task)

            stored = StoredTask()
            await stored.attempt(order)
            self.assertEqual("for_client" in stored.ending["error"]["details"], is_shared, stored.ending)

    async def test_a_replay_tells_the_handlers_fatal_from_the_librarys(self):
        async def sell_out(task):
            raise Fatal("sold out")

        async def misuse(task):
            await task.step("private", None)

        for work, is_shared in [(sell_out, True), (misuse, None)]:

            async def order(task, work=work):
                try:
                    await task.step("reserve", work, task)
                except Fatal:
                    await self.pause(task)
                    raise

            stored = StoredTask()
            await stored.attempt(order)
            self.assertEqual(await stored.attempt(order), "Fatal")
            self.assertIs(stored.ending["error"]["details"].get("for_client"), is_shared)

    async def test_a_client_in_a_handler_reads_only_the_tasks_files(self):
        file = f"muster:file:{uuid.uuid4()}"
        client = Client(*UNUSED_ADDRESS)
        registration = Registration("job", lambda _: client.file_url(file), 1, None, [], None)

        async def order(task):
            await call_handler(registration, task._attempt)

        self.task.view["capability"] = "job"
        with mock.patch.object(Api, "request", return_value={"url": "signed"}) as request:
            await self.task.attempt(order)
            await AsyncClient(*UNUSED_ADDRESS).file_url(file)
        self.assertEqual([call.kwargs["task_id"] for call in request.call_args_list], ["first-task", None])

    async def test_a_thread_pool_reads_files_for_the_task_that_gave_it_the_work(self):
        file = f"muster:file:{uuid.uuid4()}"
        client = Client(*UNUSED_ADDRESS)

        async def handler(_task):
            list(pool.map(client.file_url, [file]))
            await asyncio.get_running_loop().run_in_executor(None, client.file_url, file)

        async def order(task):
            await call_handler(Registration("job", handler, 1, None, [], None), task._attempt)

        with (
            ThreadPoolExecutor(1) as pool,
            mock.patch.object(Api, "request", return_value={"url": "signed"}) as request,
        ):
            for id in ("first", "second"):
                await StoredTask(id, capability="job").attempt(order)
            pool.submit(client.file_url, file).result()
        task_ids = [call.kwargs["task_id"] for call in request.call_args_list]
        self.assertEqual(task_ids, ["first", "first", "second", "second", None])
