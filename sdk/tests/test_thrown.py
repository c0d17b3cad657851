"""A replay raises a copy of a step's exception that a handler treats like the original."""

import dataclasses
import enum
import errno
import importlib
import io
import json
import subprocess
import sys
import unittest
import urllib.error
from collections import OrderedDict
from decimal import Decimal
from email.message import Message
from types import SimpleNamespace

import httpx
import pydantic

from muster_agents import Fatal, InvalidRequest
from muster_agents._replay.thrown import restore_error, store_error
from muster_agents._shared.errors import make_fatal

SECRET = "sk-live-4242"
calls = []


class Card:
    class Declined(Exception):
        def __init__(self, *, code):
            calls.append("__init__")
            super().__init__(f"declined: {code}")
            self.code = code


class Reason(enum.Enum):
    FUNDS = 1


@dataclasses.dataclass(frozen=True, slots=True)
class Shortfall(Exception):
    amount: Decimal
    reason: Reason


class ApiObject(dict):
    """A response body whose keys are also attributes, as in payment libraries."""

    def __getattr__(self, name):
        try:
            return self[name]
        except KeyError:
            raise AttributeError(name) from None


class Watched(Exception):
    def __new__(cls, *args):
        calls.append("__new__")
        return super().__new__(cls, *args)

    def __setattr__(self, name, value):
        calls.append("__setattr__")
        super().__setattr__(name, value)

    def __str__(self):
        calls.append("__str__")
        return "watched"


class Finalized:
    def __del__(self):
        calls.append("__del__")


class Order(pydantic.BaseModel):
    total: int = pydantic.Field(gt=0)
    count: int
    note: str

    @pydantic.field_validator("note")
    @classmethod
    def reject(cls, note):
        raise ValueError("is rude")


def raised(function, *args, **kwargs):
    try:
        function(*args, **kwargs)
    except Exception as error:
        return error
    raise AssertionError("nothing was raised")


def optional_module(name):
    try:
        return importlib.import_module(name)
    except ImportError:
        raise unittest.SkipTest(f"{name} is not installed") from None


def declined_response(library):
    request = library.Request("POST", "http://127.0.0.1/pay", headers={"Authorization": f"Bearer {SECRET}"})
    headers = {"Retry-After": "3", "Set-Cookie": SECRET}
    return library.Response(402, headers=headers, json={"code": "funds"}, request=request)


class ThrownTest(unittest.TestCase):
    def copy_of(self, error, is_exact=None):
        thrown = store_error(error)
        self.assertNotIn(SECRET, thrown)
        copy = restore_error(thrown)
        self.assertIs(type(copy.error), type(error))
        if is_exact is not None:
            self.assertEqual(copy.is_exact, is_exact)
        return copy.error

    def test_a_url_in_the_data_keeps_a_query_that_has_no_credential(self):
        body = {
            "log_url": "https://pay.test/logs?t=17",
            "next_url": f"https://pay.test/?client_secret={SECRET}",
        }
        error = RuntimeError("declined")
        error.body = body
        copy = self.copy_of(error, is_exact=False).body
        self.assertEqual(copy["log_url"], body["log_url"])
        self.assertRaisesRegex(Exception, "a value that the copy lacks", lambda: "?" in copy["next_url"])

    def test_built_in_exceptions_keep_their_fields_and_text(self):
        cases = [
            (KeyError(("a", 1)), ["args"]),
            (raised(open, "/no/such/file"), ["errno", "filename"]),
            (OSError(errno.ECONNRESET, "reset"), ["errno", "strerror"]),
            (
                subprocess.CalledProcessError(3, ["git"], b"out", b"\xff"),
                ["returncode", "cmd", "stdout", "stderr"],
            ),
            (raised(json.loads, "[1,"), ["pos", "doc", "msg"]),
            (raised(b"\xff".decode), ["object", "start", "reason"]),
            (Shortfall(Decimal("1.50"), Reason.FUNDS), ["amount", "reason"]),
            (Card.Declined(code=51), ["code"]),
        ]
        for error, fields in cases:
            with self.subTest(type(error).__name__):
                copy = self.copy_of(error, is_exact=True)
                self.assertEqual(str(copy), str(error))
                for field in fields:
                    self.assertEqual(getattr(copy, field), getattr(error, field))

    def test_a_cause_is_copied_even_in_a_cycle(self):
        error = RuntimeError("payment failed")
        error.__cause__ = Card.Declined(code=51)
        self.assertEqual(self.copy_of(error, is_exact=True).__cause__.code, 51)
        error.__cause__.__cause__ = error
        self.assertEqual(self.copy_of(error, is_exact=False).__cause__.code, 51)

    @unittest.skipIf(sys.version_info < (3, 11), "needs exception groups")
    def test_a_group_keeps_its_members(self):
        group = importlib.import_module("builtins").ExceptionGroup
        copy = self.copy_of(
            group("all", [KeyError(1), group("some", [Card.Declined(code=5)])]), is_exact=True
        )
        self.assertEqual(copy.subgroup(Card.Declined).exceptions[0].exceptions[0].code, 5)

    def test_a_validation_error_keeps_its_entries(self):
        error = raised(Order, total=0, count="many", note="no")
        copy = self.copy_of(error, is_exact=True)
        self.assertEqual(str(copy), str(error))
        self.assertEqual(copy.json(), error.json())

    def test_httpx_errors_keep_their_response_but_no_credentials(self):
        copy = self.copy_of(raised(declined_response(httpx).raise_for_status), is_exact=False)
        self.assertEqual((copy.response.status_code, copy.response.json()), (402, {"code": "funds"}))
        self.assertEqual(copy.response.headers["retry-after"], "3")
        self.assertEqual(copy.request.url.path, "/pay")

        request = httpx.Request("GET", f"http://user:{SECRET}@127.0.0.1/a?key={SECRET}")
        self.assertEqual(
            self.copy_of(httpx.ReadTimeout("slow", request=request)).request.url, "http://127.0.0.1/a"
        )

    def test_a_requests_error_keeps_its_response(self):
        requests = optional_module("requests")
        response = requests.Response()
        response.status_code = 404
        response.raw = io.BytesIO(b'{"code": "gone"}')
        response.request = requests.Request("GET", "http://127.0.0.1/", {"X-Api-Key": SECRET}).prepare()
        self.assertTrue(response.content)
        copy = self.copy_of(raised(response.raise_for_status))
        self.assertEqual((copy.response.status_code, copy.response.json()), (404, {"code": "gone"}))

    def test_an_openai_error_keeps_its_code(self):
        openai = optional_module("openai")
        error = openai.RateLimitError("slow down", response=declined_response(httpx), body={"code": "quota"})
        copy = self.copy_of(error)
        self.assertEqual(
            (copy.code, copy.status_code, copy.response.headers["retry-after"]), ("quota", 402, "3")
        )

    def test_urllib_errors_keep_their_status_and_reason(self):
        headers = Message()
        headers["Retry-After"] = "3"
        error = urllib.error.HTTPError(
            f"http://127.0.0.1/?key={SECRET}", 429, "Slow", headers, io.BytesIO(b"later")
        )
        copy = self.copy_of(error)
        self.assertEqual((copy.code, copy.headers["retry-after"], copy.read()), (429, "3", b"later"))
        refused = urllib.error.URLError(ConnectionRefusedError(errno.ECONNREFUSED, "refused"))
        self.assertIsInstance(self.copy_of(refused, is_exact=True).reason, ConnectionRefusedError)

    def test_nested_objects_are_copied_without_their_secrets(self):
        error = RuntimeError("declined")
        error.error = ApiObject(decline_code="funds", source=OrderedDict(last4="4242"))
        error.error.options = SimpleNamespace(api_key=SECRET, sent=[("Authorization", SECRET)], retries=2)
        error.access_token = SECRET
        copy = self.copy_of(error, is_exact=False)
        self.assertEqual((copy.error.decline_code, copy.error.options.retries), ("funds", 2))
        self.assertEqual(copy.error.source, OrderedDict(last4="4242"))

    def test_a_local_class_is_found_through_the_function_of_the_step(self):
        def run_handler():
            class Declined(Exception):
                pass

            return Declined, lambda: Declined("no")

        runs = [run_handler() for _ in range(3)]
        thrown = store_error(runs[0][1]())
        copy = restore_error(thrown, [runs[1][1]])
        self.assertEqual((type(copy.error), copy.is_exact), (runs[1][0], True))
        self.assertFalse(restore_error(thrown).is_exact)

    def test_a_fatal_rejection_stays_fatal(self):
        error = InvalidRequest("too much", "invalid_amount", {"field": "amount"})
        make_fatal(error)
        copy = restore_error(store_error(error)).error
        self.assertIsInstance(copy, Fatal)
        self.assertIsInstance(copy, InvalidRequest)
        self.assertEqual((copy.code, copy.details), ("invalid_amount", {"field": "amount"}))

    def test_restoring_runs_no_code_that_the_record_names(self):
        error = Watched()
        error.holder = SimpleNamespace(count=1)
        error.missing = Card.Declined(code=1)
        thrown = store_error(error)
        thrown = thrown.replace('["types", "SimpleNamespace"]', json.dumps([__name__, "Finalized"]))
        thrown = thrown.replace(json.dumps([__name__, "Card.Declined"]), '["this", "Declined"]')
        calls.clear()
        copy = restore_error(thrown)
        self.assertEqual((type(copy.error), copy.error.holder.count, copy.is_exact), (Watched, 1, False))
        del copy
        self.assertEqual(calls, [])
        self.assertNotIn("this", sys.modules)

    def test_the_stored_form_is_bounded(self):
        error = ValueError("large")
        error.text = "x" * 1_000_000
        error.rows = [[list(range(500))] * 500] * 500
        error.code = 7
        self.assertLess(len(store_error(error)), 200_000)
        self.assertEqual(self.copy_of(error, is_exact=False).code, 7)
