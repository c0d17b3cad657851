"""Runs the cases of replay.json against the Python library."""

import json
import unittest
from pathlib import Path

from server import Server, begin, complete, operation_of

from muster_agents._replay.outbox import Outbox
from muster_agents._replay.scope import Wait
from muster_agents._shared.errors import Fatal, ReplayDiverged

CASES = json.loads(Path(__file__).with_name("replay.json").read_text())
FAILURE = ValueError("the step failed")


def label_of(request):
    if request.get("restart"):
        return "<restart>"
    return request.get("content") or f"<{request.get('part', {}).get('type', 'records')}>"


def keys_of(records):
    return [record["key"] for record in records]


class ReplayTest(unittest.TestCase):
    def test_the_shared_cases(self):
        for title, actions in CASES.items():
            with self.subTest(title):
                self.claim(Server())
                for action in actions:
                    self.act(action)

    def test_a_long_text_fills_the_outbox_and_leaves_it_in_chunks_that_the_server_takes(self):
        outbox = Outbox()
        text = "€" * 1_100_000
        outbox.add({"type": "text", "text": text})
        self.assertTrue(outbox.is_full)
        chunks = list(map(label_of, Server().drain(outbox)))
        self.assertLessEqual(max(len(chunk.encode()) for chunk in chunks), 64 * 1024)
        self.assertTrue("".join(chunks) == text)
        self.assertFalse(outbox.is_full)

    def claim(self, server):
        self.server = server
        self.replay = server.claim()
        self.scopes = {"": self.replay.root}

    def drain(self):
        return self.server.drain(self.replay.outbox)

    def enter(self, key, options):
        parent, _, name = key.rpartition("#")[0].rpartition("/")
        operation = operation_of(options.get("name", name), former_name=options.get("formerly"))
        self.scopes[key] = begin(self.replay, self.scopes[parent], operation, options.get("anchored", True))
        self.assertEqual(self.scopes[key].key, key)

    def act(self, action):
        replay = self.replay
        scopes = self.scopes
        match action:
            case ["restore", checkpoint]:
                self.server.checkpoint = checkpoint
                self.claim(self.server)
            case ["restart" | "retry" as name]:
                self.drain()
                self.claim(self.server.retried() if name == "retry" else self.server)
            case ["enter", key, *options]:
                self.enter(key, dict(*options))
            case ["write", key, text]:
                replay.write(scopes[key], {"type": "text", "text": text})
                replay.written.note_write(scopes[key], {"type": "text", "text": text})
            case ["log", key, text]:
                replay.logs.add(scopes[key], "info", text, 1)
            case ["commit", key, value]:
                complete(replay, scopes[key], value)
            case ["replay_output", key]:
                if replay.restore_output(scopes[key], replay.records.get(key)):
                    replay.commit(scopes[key], [key])
            case ["save"]:
                if replay.records.has_pending or not replay.logs.is_empty:
                    replay.save()
            case ["fail", key]:
                replay.record_failure(scopes[key], FAILURE, {"error": {}})
            case ["next_try", key]:
                replay.failures.prepare_retry(FAILURE, scopes[key])
                replay.restart(scopes[key])
            case ["wait", key]:
                replay.set_wait(scopes[key], Wait(until=1))
            case ["leave", key]:
                replay.leave(scopes[key])
            case ["prepare_retry", keys]:
                self.assertEqual(keys_of(replay.failures.prepare_retry(FAILURE, replay.root).failed), keys)
            case ["leave_behind", key, names]:
                self.assertEqual([record["name"] for record in replay.skipped_records(scopes[key])], names)
                replay.leave_skipped_records(scopes[key])
            case ["settle_mark", key]:
                replay.written.settle_mark(scopes[key])
            case ["add", part]:
                replay.outbox.add(part)
            case ["fatal" | "diverged" as name, message, failing]:
                with self.assertRaisesRegex(Fatal, message) as caught:
                    self.act(failing)
                self.assertEqual(isinstance(caught.exception, ReplayDiverged), name == "diverged")
            case _:
                self.check(action)

    def check(self, action):
        replay = self.replay
        scopes = self.scopes
        match action:
            case ["cannot_commit", key]:
                self.assertFalse(replay.may_commit(scopes[key]))
            case ["recorded", key, value]:
                self.assertEqual(replay.records.get(key).get("result"), value)
            case ["may_leave", key, expected]:
                self.assertEqual(replay.may_leave(scopes[key]), expected)
            case ["outdated", expected]:
                self.assertEqual(replay.written.is_outdated, expected)
            case ["marks", expected]:
                self.assertEqual(replay.records.marks, expected)
            case ["sent", expected]:
                self.assertEqual(list(map(label_of, self.drain())), expected)
            case ["sent_records", expected]:
                sent = [keys_of(request["records"]) for request in self.drain() if "records" in request]
                self.assertEqual(sent, expected)
            case ["stored", expected]:
                self.drain()
                stored = {
                    record["key"]: {name: record.get(name) for name in expected.get(record["key"], ())}
                    for record in self.server.records.values()
                    if record["key"]
                }
                self.assertEqual(stored, expected)
            case ["logged", expected]:
                self.drain()
                self.assertEqual(list(self.server.lines.values()), expected)
            case ["take", expected]:
                name, chunk = replay.outbox.take()
                if "records" in chunk:
                    chunk["records"] = keys_of(chunk["records"])
                self.assertEqual((name, chunk), ("stream_chunk", expected))
            case ["acknowledge", stored_commits]:
                replay.outbox.acknowledge()
                self.assertEqual(replay.outbox.stored_commits, stored_commits)
            case _:
                self.fail(f"no such action: {action}")
