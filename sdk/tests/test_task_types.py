"""Which types a handler declares, how values of them are read, and that the lists of options are the API's."""

import enum
import functools
import json
import sys
import threading
import unittest
from collections.abc import AsyncIterator
from dataclasses import InitVar, dataclass, field
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, TypedDict
from unittest import mock
from uuid import UUID

import pydantic

from muster_agents import TaskFailed, TaskOptions, TaskType, TurnOptions, Worker
from muster_agents._shared.encoding import to_json
from muster_agents._typed.inputs import as_task_input
from muster_agents._typed.task_type import decode_input, decode_output, encode_input, encode_output, resolve
from muster_agents._worker.signatures import declared_type

HERE = Path(__file__).parent


@dataclass
class Item:
    count: int


@dataclass
class NamedItem(Item):
    name: str


@dataclass
class Order:
    """To refund."""

    items: list[Item]


@dataclass
class Note:
    text: str


class OrderModel(pydantic.BaseModel):
    items: list[Item]


class NoteModel(pydantic.BaseModel):
    text: str


class Colour(enum.Enum):
    RED = "red"


class Point(TypedDict):
    x: float


@dataclass
class Tree:
    label: Annotated[str, "Its name."] = "root"
    children: "list[Tree]" = field(default_factory=list)

    def __post_init__(self):
        if not self.label:
            raise ValueError("it has no label")


def without_pydantic():
    return mock.patch.dict(sys.modules, pydantic=None)


class Values(unittest.TestCase):
    def refused_field(self, annotation, given):
        with self.assertRaises(TaskFailed) as caught:
            decode_input(TaskType("t", annotation), given)
        self.assertEqual(caught.exception.code, "invalid_input")
        self.assertIn(caught.exception.details["field"], str(caught.exception))
        return caught.exception.details["field"]

    def test_the_cases_of_inputs_json(self):
        for types in ({"order": Order, "note": Note}, {"order": OrderModel, "note": NoteModel}):
            for case in json.loads((HERE / "inputs.json").read_text()):
                annotation = types.get(case["type"], str)
                with self.subTest(case=case, annotation=annotation):
                    if "field" in case:
                        self.assertEqual(self.refused_field(annotation, case["given"]), case["field"])
                    else:
                        found = decode_input(TaskType("t", annotation), case["given"])
                        self.assertEqual(to_json(found), case["found"])

    def test_an_input_that_looks_like_a_text_or_a_message_arrives_as_it_is(self):
        for input in [{"text": "[1]"}, {"text": "hello"}, {"message": {"parts": []}}, "[1]", None]:
            for has_options in (False, True):
                self.assertEqual(decode_input(TaskType("t", Any), as_task_input(input, has_options)), input)

    @without_pydantic()
    def test_values_come_back_without_pydantic(self):
        for annotation, value in [
            (Tree, Tree("a", [Tree("b")])),
            (Item | NamedItem, NamedItem(1, "a")),
            (float | int, 2**60 + 1),
            (tuple[date, timedelta, bytes], (date(2030, 1, 1), timedelta(days=1), b"\xff")),
            (dict[str, set[Colour]], {"a": {Colour.RED}}),
            (tuple[Decimal | None, ...], (Decimal("0.10"), None)),
            (list[Point], [{"x": 1.5}]),
            (UUID, UUID(int=7)),
        ]:
            with self.subTest(annotation=annotation):
                task_type = TaskType("t", annotation, annotation)
                self.assertEqual(decode_input(task_type, encode_input(task_type, value)), value)
                self.assertEqual(decode_output(task_type, encode_output(task_type, value)), value)
        moment = decode_input(TaskType("t", datetime), "2030-01-01T00:00:00.000Z")
        self.assertEqual(moment, datetime(2030, 1, 1, tzinfo=timezone.utc))

    def test_a_wrong_value_is_named(self):
        for annotation, given, name in [
            (Item, {"count": True}, "count"),
            (Item, {"count": 1.5}, "count"),
            (Item | None, {}, "count"),
            (list[Decimal], ["1.5", "NaN"], "[1]"),
            (list[Literal[1]], [1, True], "[1]"),
            (dict[str, Point], {"a": {}}, "a.x"),
            (tuple[int, int], [1], ""),
            (Tree, {"children": [{"label": ""}]}, "children[0]"),
            (OrderModel | NoteModel, {"items": [{}]}, "items[0].count"),
            (list[Annotated[int, pydantic.Field(gt=0)]], [1, 0], "[1]"),
        ]:
            with self.subTest(annotation=annotation):
                self.assertEqual(self.refused_field(annotation, given), name)

    def test_a_wrong_output_is_named(self):
        for annotation, output in [(Item, Item("x")), (OrderModel, OrderModel.model_construct(items=[{}]))]:
            with self.assertRaisesRegex(TaskFailed, r"the output is invalid at (items\[0\].)?count"):
                encode_output(TaskType("t", Any, annotation), output)

    def test_a_model_is_not_sent_if_it_would_arrive_changed(self):
        class Login(pydantic.BaseModel):
            notes: Any = UUID(int=7)
            password: pydantic.SecretStr

        with self.assertRaisesRegex(TaskFailed, "invalid at password"):
            encode_input(TaskType("t", Login), Login(password="secret"))

    def test_a_member_of_a_union_is_not_sent_if_it_would_arrive_as_another(self):
        @dataclass
        class Refund:
            count: int
            euros: float = 40

        class Rejection(pydantic.BaseModel):
            text: str

        for union, first, second in [
            (Refund | Item, Refund(1), Item(1)),
            (NoteModel | Rejection, NoteModel(text="a"), Rejection(text="a")),
        ]:
            task_type = TaskType("t", list[union], list[union])
            for encode in (encode_input, encode_output):
                self.assertEqual(decode_output(task_type, encode(task_type, [first])), [first])
                with self.assertRaisesRegex(
                    TaskFailed, rf"\[1\]: .* {type(second).__name__} would be decoded as"
                ):
                    encode(task_type, [first, second])

    def test_a_models_set_has_one_form_in_every_process(self):
        class Tags(pydantic.BaseModel):
            tags: set[str]

        self.assertEqual(
            encode_input(TaskType("t", Tags), Tags(tags=set("hgfedcba"))), {"tags": list("abcdefgh")}
        )

    @without_pydantic()
    def test_the_schema_of_a_dataclass(self):
        items = {"type": "array", "items": {"$ref": "#/$defs/Item"}}
        item = {"type": "object", "title": "Item", "properties": {"count": {"type": "integer"}}}
        order = {
            "type": "object",
            "title": "Order",
            "description": "To refund.",
            "properties": {"items": items},
        }
        self.assertEqual(
            TaskType("t", Order).input_schema,
            {**order, "required": ["items"], "$defs": {"Item": {**item, "required": ["count"]}}},
        )
        tree = TaskType("t", Tree).input_schema
        self.assertEqual(tree["properties"], tree["$defs"]["Tree"]["properties"])
        self.assertEqual(
            tree["properties"]["label"], {"type": "string", "description": "Its name.", "default": "root"}
        )

    def test_a_type_that_cannot_be_checked_is_refused(self):
        @dataclass
        class Seeded:
            seed: InitVar[int]

        @dataclass
        class Unresolved:
            other: "Missing"  # noqa: F821

        for annotation in (threading.Thread, list[threading.Thread], Unresolved):
            with self.assertRaisesRegex(TypeError, "the output of 't' cannot be validated"):
                TaskType("t", Item, annotation)
        for annotation in (threading.Thread, Seeded, Annotated[int, range(3)], dict[int, str]):
            with without_pydantic(), self.assertRaisesRegex(TypeError, "install pydantic"):
                TaskType("t", annotation)


class Handlers(unittest.TestCase):
    def test_a_handler_that_needs_only_the_task_has_no_type(self):
        def needs_order(task, order: Order): ...
        def with_default(task, order: Order = None): ...
        def with_rest(task, *rest: Order): ...
        def with_result(task) -> threading.Thread: ...

        injecting = functools.wraps(needs_order)(lambda task: None)
        bound = functools.partial(needs_order, order=None)
        for handler in (with_default, with_rest, with_result, injecting, bound, print):
            self.assertIsNone(declared_type("t", handler))
        with self.assertLogs("muster_agents") as logs:
            self.assertIsNone(declared_type("t", functools.wraps(needs_order)(lambda *args: None)))
        self.assertIn("pass a TaskType to worker.task", logs.output[0])

    def test_annotations_are_read_from_any_kind_of_handler(self):
        class Service:
            async def method(self, task: "OnlyForCheckers", order: "Order") -> "Item": ...  # noqa: F821
            def __call__(self, task, order: "Order") -> Item: ...

        def with_store(store, task, order: "Order") -> Item: ...

        service = Service()
        for handler in (service.method, service, functools.partial(with_store, None)):
            worker = Worker()
            self.assertIs(worker.task("t")(handler), handler)
            self.assertEqual(decode_output(resolve(handler)[1], {"count": 1}), Item(1))
            self.assertEqual(worker._handlers["t"].input_schema["title"], "Order")

    def test_what_a_handler_yields_is_not_its_output(self):
        async def streaming(task, order: Order) -> AsyncIterator[str]:
            yield ""

        self.assertIsNone(encode_output(declared_type("t", streaming), None))

    def test_a_mistake_is_refused_when_it_is_made(self):
        def unresolved(task, order: "Missing"): ...  # noqa: F821
        def twice(task, order: Order): ...

        with self.assertRaisesRegex(TypeError, "the input of 't' cannot be validated: name 'Missing'"):
            Worker().task("t")(unresolved)
        with self.assertRaisesRegex(TypeError, "must accept two arguments: the task and its input"):
            Worker().task(TaskType("t", Order))(lambda task: None)
        with self.assertRaisesRegex(TypeError, "is not a registered handler"):
            resolve(twice)
        with self.assertRaisesRegex(TypeError, "serves a and b"):
            resolve(Worker().task("b")(Worker().task("a")(twice)))

    def test_the_options_are_the_fields_of_the_apis_requests(self):
        schemas = json.loads((HERE / "../../docs/openapi.json").read_text())["components"]["schemas"]
        self.assertEqual(
            {*TaskOptions.__annotations__, "input"},
            {*schemas["TaskRequest"]["properties"], "options", "files"},
        )
        self.assertEqual(
            {*TurnOptions.__annotations__, "message", "instruction"},
            {*schemas["TurnRequest"]["properties"], "files"},
        )
