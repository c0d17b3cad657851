"""A record keeps its format, and the format decides which values a replay gets."""

import errno
import json
import unittest
from types import SimpleNamespace

from test_error_handling import HandlerTest

from muster_agents._old_records.charset import guess_and_decode
from muster_agents._old_records.errors import restore_old_error
from muster_agents._operations.events import _build_event
from muster_agents._operations.task_files import history_of
from muster_agents._replay.records import Records
from muster_agents._replay.thrown import store_error

STATES = {0: {}, 1: {"language": "Python"}, 2: {"language": "Python", "format": 2}}


def records_of(format):
    return Records([{"key": "/step:a#1", "number": 1, "revision": 1, "state": STATES[format]}], {})


class Formats(HandlerTest):
    def test_only_a_new_record_gets_the_current_format(self):
        for format, state in STATES.items():
            records = records_of(format)
            records.put("/step:a#1", {"state": {}})
            records.put("/step:b#1", {})
            self.assertEqual([record["state"] for record in records.take_pending()], [state, STATES[2]])
            self.assertEqual(records.oldest_format, format)

    async def test_a_newer_format_fails_the_task_before_its_handler_runs(self):
        async def order(task):
            self.effect("handler")
            await self.step(task, "pay")

        await self.task.attempt(order)
        self.task.record("pay")["state"]["format"] = 3
        self.assertEqual(await self.task.attempt(order), "replay_diverged")
        self.assertIn("Upgrade the library", self.task.ending["error"]["message"])
        self.assertEqual(self.effects, ["handler", "pay"])


class OldValues(unittest.TestCase):
    def test_an_error_is_restored_from_its_attributes_or_its_copy(self):
        error = OSError(errno.EPIPE, "broken")
        attributes = {"errno": errno.EPIPE, "strerror": "broken", "args": [errno.EPIPE, "broken"]}
        old = {"classes": [["builtins", "BrokenPipeError"]], "attributes": attributes, "message": str(error)}
        for thrown, is_exact in [(json.dumps(old), False), (store_error(error), True)]:
            copy = restore_old_error(thrown, (), self.fail)
            self.assertEqual((repr(copy.error), copy.error.errno), (repr(error), errno.EPIPE))
            self.assertEqual(copy.is_exact, is_exact)

    def test_a_history_is_decoded_as_in_its_format(self):
        for format, text in {0: "Men\ufffd", 1: "Menü", 2: "Menь"}.items():
            file = {
                "type": "file",
                "media_type": "text/plain",
                "url": "data:,Men%FC",
                "charset": "windows-1251",
            }
            attempt = SimpleNamespace(replay=SimpleNamespace(records=records_of(format)))
            [message] = history_of(
                attempt, [{"context": None, "message": {"parts": [file]}, "parts": []}]
            ).openai()
            self.assertIn(f"\n{text}\n", message["content"])

    def test_an_event_is_read_as_in_its_format(self):
        stored = {"name": "paid", "base64": "Ivwi", "charset": "windows-1251", "query": "n=1"}
        for format, expected in {0: (None, ""), 1: ("ü", "n=1"), 2: ("ь", "n=1")}.items():
            event = _build_event(stored, format)
            self.assertEqual((event.body, event.query), expected)

    def test_format_1_tells_damaged_utf_8_from_windows_1252(self):
        self.assertEqual(guess_and_decode("Größe in €".encode() + b"\xc3"), "Größe in €\ufffd")
        self.assertEqual(guess_and_decode(b"Gr\xf6\xdfe \xc3\xa9"), "Größe Ã©")
        self.assertEqual(guess_and_decode("üü".encode(), bytes_max=3), "ü\ufffd")
