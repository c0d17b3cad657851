"""Runs the cases of replay.json against the Python library."""

import json
import unittest
from pathlib import Path

from muster_agents import Fatal
from muster_agents._replay import Replay, Wait

CASES = json.loads(Path(__file__).with_name("replay.json").read_text())
FAILURE = ValueError("the step failed")


def drain(outbox):
    """Empties the outbox, and returns each chunk's text or kind."""
    sent = []
    while outbox.backlog:
        action, fields = outbox.take()
        sent.append(
            "<checkpoint>" if action == "renew" else fields.get("content") or f"<{fields['part']['type']}>"
        )
        outbox.acknowledge()
    return sent


class ReplayTest(unittest.TestCase):
    def test_the_shared_cases(self):
        for title, actions in CASES.items():
            with self.subTest(title):
                for action in [["restore", None], *actions]:
                    self.act(action)

    def test_a_long_text_fills_the_outbox_and_leaves_it_in_chunks_that_the_server_takes(self):
        outbox = Replay(None).outbox
        text = "€" * 1_100_000
        outbox.add({"type": "text", "text": text})
        self.assertTrue(outbox.is_full)
        chunks = drain(outbox)
        self.assertLessEqual(max(len(chunk.encode()) for chunk in chunks), 64 * 1024)
        self.assertTrue("".join(chunks) == text)
        self.assertFalse(outbox.is_full)

    def act(self, action):
        match action:
            case ["restore", checkpoint]:
                self.replay = Replay(checkpoint)
                self.scopes = {"": self.replay.root}
            case ["restart"]:
                self.act(["restore", json.loads(json.dumps(self.replay.checkpoint()))])
            case ["enter", key]:
                parent, _, name = key.rpartition("#")[0].rpartition("/")
                self.scopes[key] = self.replay.enter(self.scopes[parent], name)
                self.assertEqual(self.scopes[key].key, key)
            case ["write", key, text]:
                self.replay.write(self.scopes[key], {"type": "text", "text": text})
            case ["commit", key, value]:
                self.assertTrue(self.replay.may_commit(self.scopes[key]))
                self.replay.commit(self.scopes[key], {"value": value})
            case ["cannot_commit", key]:
                self.assertFalse(self.replay.may_commit(self.scopes[key]))
            case ["fail", key]:
                self.replay.note_failure(self.scopes[key], {"error": {}}, FAILURE)
            case ["wait", key]:
                self.scopes[key].wait = Wait(until=1)
            case ["leave", key]:
                self.replay.leave(self.scopes[key], has_outcome=True)
            case ["prepare_retry"]:
                self.replay.prepare_retry(FAILURE)
            case ["check_output", key]:
                self.replay.check_output(self.scopes[key])
            case ["check_waits"]:
                self.replay.check_waits()
            case ["recorded", key, value]:
                self.assertEqual(self.replay.entries.get(key, {}).get("value"), value)
            case ["may_leave", key, expected]:
                self.assertEqual(self.replay.may_leave(self.scopes[key]), expected)
            case ["checkpoint", expected]:
                self.assertEqual(self.replay.checkpoint(), expected)
            case ["sent", expected]:
                self.assertEqual(drain(self.replay.outbox), expected)
            case ["add", part]:
                self.replay.outbox.add(part)
            case ["take", chunk]:
                self.assertEqual(self.replay.outbox.take(), ("stream_chunk", chunk))
            case ["acknowledge", stored_steps]:
                self.replay.outbox.acknowledge()
                self.assertEqual(self.replay.outbox.stored_steps, stored_steps)
            case ["fatal", message, failing]:
                with self.assertRaisesRegex(Fatal, message):
                    self.act(failing)
            case _:
                self.fail(f"no such action: {action}")
