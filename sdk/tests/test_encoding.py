"""What a replay gets of a step's result, and the digests of a step's arguments."""

import enum
import functools
import json
import threading
import unittest
from dataclasses import dataclass, field
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple
from uuid import UUID

import pydantic
from server import over_the_wire

from muster_agents import Fatal
from muster_agents._operations.annotations import declared_result_type
from muster_agents._replay.digests import digest_of_arguments
from muster_agents._replay.results import UNDECLARED, decode_result, encode_result
from muster_agents._shared.encoding import checked_json
from muster_agents._shared.values import digest

DAY = date(2026, 1, 2)


class Colour(enum.Enum):
    RED = "red"


class Point(NamedTuple):
    x: int
    y: int


@dataclass(frozen=True)
class Line:
    price: Decimal
    sizes: tuple[int, ...] = ()
    notes: dict[int, str] = field(default_factory=dict)


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(alias="fullName")
    note: str = pydantic.Field("", exclude=True)


class Order(pydantic.BaseModel):
    customer: Customer
    day: date
    cents: int

    @pydantic.field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


class Login(pydantic.BaseModel):
    password: pydantic.SecretStr


class Link(pydantic.BaseModel):
    url: pydantic.HttpUrl


class Connection:
    pass


def nested(levels, core):
    return functools.reduce(lambda inner, _: [inner], range(levels), core)


def depth_of(value):
    if not isinstance(value, dict | list):
        return 0
    return 1 + max(map(depth_of, value.values() if isinstance(value, dict) else value), default=0)


def returning(annotation):
    def work():
        raise AssertionError("the step has run")

    work.__annotations__["return"] = annotation
    return work


def replayed(value, declared=UNDECLARED):
    stored = over_the_wire(encode_result("the result", value, declared))
    # The server takes 64 levels in a request, and only whole characters.
    assert depth_of(stored) < 56
    json.dumps(stored, ensure_ascii=False).encode()
    return decode_result(stored, declared)


class EncodingTest(unittest.TestCase):
    def check_kept(self, *values, declared=UNDECLARED):
        for value in values:
            for whole in (value, {"inside": [value]}):
                with self.subTest(ascii(whole)[:100]):
                    copy = replayed(whole, declared)
                    self.assertEqual(copy, whole)
                    # Equal values may differ in their types.
                    self.assertEqual(repr(copy), repr(whole))

    def test_json_is_kept(self):
        self.check_kept(None, False, 0, 1.0, "", "€ 😀", "[1]", [], {}, {"a": [1, {"b": None}]})

    def test_numbers_that_json_lacks_are_kept(self):
        self.check_kept(2**80, -(2**63), float("inf"), Decimal("1.10"))

    def test_dates_and_times_are_kept(self):
        aware = datetime(2026, 1, 2, 3, 4, 5, 6, timezone(timedelta(hours=2)))
        self.check_kept(DAY, aware, aware.replace(tzinfo=None), time(3, 4), timedelta(-1, 2, 3))

    def test_bytes_ids_paths_and_sets_are_kept(self):
        self.check_kept(b"\x00\xff", bytearray(b"a"), UUID(int=7), Path("a/b"), {1, 2}, frozenset([(1, 2)]))

    def test_dataclasses_and_enums_are_kept(self):
        self.check_kept(Line(Decimal("9.90"), (1, 2), {3: "c"}), Colour.RED)

    def test_a_model_is_kept_with_its_hidden_fields_and_is_not_validated_twice(self):
        order = Order(customer=Customer(fullName="Customer 1", note="hidden"), day=DAY, cents=3)
        self.check_kept(order, Link(url="https://example.com/a"))

    def test_values_of_100_levels_are_kept(self):
        self.check_kept(nested(100, "core"), nested(100, DAY))

    def test_lone_surrogates_are_kept(self):
        self.check_kept("\ud83d", "a\ude00b", {"\ud83d": 1}, {"\udfff"})

    def test_a_dict_with_the_key_of_the_tags_is_kept(self):
        self.check_kept({"$muster": "int", "value": "0x1"}, {"$muster": {"$muster": DAY}})

    def test_tuples_and_int_keys_are_kept_with_an_annotation(self):
        for annotation in (dict[int, tuple[int, int]], "dict[int, tuple[int, int]]"):
            self.check_kept(
                {1: (2, 3)}, {1: Point(2, 3)}, declared=declared_result_type("a", returning(annotation))
            )

    def test_tuples_and_int_keys_are_kept_without_an_annotation(self):
        self.check_kept({1: (2, 3)})

    def test_keys_that_json_would_merge_are_kept(self):
        self.check_kept({1: "a", "1": "b"}, {(1, 2): "a"})

    def test_a_local_class_needs_an_annotation(self):
        @dataclass
        class Local:
            total: int

        self.check_kept([Local(1)], declared=declared_result_type("a", returning(list[Local])))
        with self.assertRaisesRegex(Fatal, "add the class to the return annotation"):
            encode_result("the result", Local(1))

    def test_each_reading_of_a_result_is_a_copy_of_its_own(self):
        encoded = encode_result("the result", {"items": [1]})
        decode_result(encoded)["items"].append(2)
        self.assertEqual(decode_result(encoded), {"items": [1]})

    def test_what_cannot_be_kept_is_refused(self):
        cycle = []
        cycle.append(cycle)
        masked = Login(password="a")
        for value in (Connection(), threading.Lock(), iter([1]), print, ValueError("a"), 1j, cycle, masked):
            for whole in (value, {"inside": [value]}):
                with self.subTest(repr(whole)), self.assertRaisesRegex(Fatal, "the result must be JSON"):
                    encode_result("the result", whole)

    def test_an_annotation_that_cannot_be_kept_is_refused_before_the_step_runs(self):
        for annotation in (Connection, "Connection", Connection | None, dict[str, list[Connection]]):
            for work in (returning(annotation), functools.partial(returning(annotation))):
                with (
                    self.subTest(annotation),
                    self.assertRaisesRegex(Fatal, "'a' is declared to return a Connection"),
                ):
                    declared_result_type("a", work)

    def test_an_annotation_that_may_be_kept_is_not_refused(self):
        for annotation in (None, object, Connection | str, "OnlyForTypeCheckers", Order, list[Line]):
            with self.subTest(annotation):
                self.check_kept("a", declared=declared_result_type("a", returning(annotation)))

    def test_other_programs_get_plain_json(self):
        value = [Line(Decimal("9.90")), Customer(fullName="Customer 1"), DAY, b"a", {2, 1}]
        plain = [
            {"price": "9.90", "sizes": [], "notes": {}},
            {"name": "Customer 1"},
            "2026-01-02",
            "YQ==",
            [1, 2],
        ]
        self.assertEqual(checked_json("the result", value), plain)


class DigestsTest(unittest.TestCase):
    def test_a_digest_is_the_one_that_stored_records_have_whatever_the_order_of_the_keys(self):
        for fields in ({"to": "a", "tags": {"x", "y", "z"}}, {"tags": {"z", "y", "x"}, "to": "a"}):
            self.assertEqual(digest_of_arguments((fields, DAY), fields), "6a93bf547da8fc00add7afb4")

    def test_arguments_that_differ_have_whole_digests_that_differ(self):
        values = [1, "1", b"1", None, [1, 2], "1,2", {1: 2}, {1, 2}, DAY, UUID(int=1), Colour.RED]
        values += [Line(Decimal(1)), Line(Decimal(2)), Customer(fullName="a"), Customer(fullName="b")]
        digests = {digest_of_arguments((value,), {}) for value in values}
        digests |= {digest_of_arguments((1, 2), {}), digest_of_arguments((), {"a": 1})}
        self.assertEqual(len(digests), len(values) + 2)
        for one in digests:
            self.assertRegex(one, "^[0-9a-f]{24}$")

    def test_a_digest_sees_the_file_of_a_signed_address_and_not_its_signature(self):
        def digests(node, file, time):
            url = f"https://{node}/api/v1/files/{UUID(int=file)}/content?expires={time}&signature=a-_{time}"
            return digest_of_arguments(([{"url": url}],), {}), digest({"text": f"See {url}."})

        self.assertEqual(digests("a.example", 1, 9), digests("b.example/muster", 1, 10))
        self.assertFalse({*digests("a.example", 1, 9)} & {*digests("a.example", 2, 9)})

    def test_a_digest_says_when_it_does_not_tell_all(self):
        cycle = []
        cycle.append(cycle)
        for args in ((), (print,), (Connection(),), (cycle,), ("a" * 1_000_000,), (set(range(1_000)),)):
            self.assertRegex(digest_of_arguments(args, {}), r"^\?([0-9a-f]{24})?$")

    def test_a_digest_reads_only_the_start_of_a_long_history_and_its_length(self):
        reads = []

        class Message(dict):
            def __getitem__(self, name):
                reads.append(name)
                return super().__getitem__(name)

        shorter, longer = (digest_of_arguments(([Message(text="Hi")] * n,), {}) for n in (10_000, 10_001))
        self.assertTrue(0 < len(reads) < 2_000)
        self.assertNotEqual(shorter, longer)
