"""A relay copies only the output that a child has not discarded, and never leaves a gap."""

import unittest

from muster_agents import MusterError
from muster_agents._replay.child_stream import ChildStream
from muster_agents._replay.text_digest import TextDigest
from muster_agents._shared.values import digest


def joined(stored, **state):
    stream = ChildStream("child", state)
    stream.add("stream.joined", {"seq": stored, "truncated": False})
    return stream


def feed(stream, chunks):
    """A letter is a text, `|` a step, and a digit a restart that keeps so many chunks. Returns what can be taken."""
    for chunk in chunks:
        if chunk.isdigit():
            stream.add("stream.restart", {"keep_seq": int(chunk)})
        else:
            fields = {"part": {"type": "step"}} if chunk == "|" else {"content": chunk}
            stream.add("stream.chunk", {"seq": stream.read_seq + 1, **fields})
    taken = ""
    while stream.has_parts:
        taken += stream.take()[1].get("text", "|")
    return taken


class ChildStreams(unittest.TestCase):
    def test_stored_restarts_are_applied_before_anything_is_taken(self):
        for stream in (joined(4), joined(0, restart=4)):
            self.assertEqual([feed(stream, "a|x"), feed(stream, "2b|c"), stream.restart_seq], ["", "ab|c", 0])

    def test_a_restart_after_taken_parts_stops_the_relay(self):
        stream = joined(0)
        self.assertEqual([feed(stream, "a|x"), feed(stream, "2b"), stream.restart_seq], ["a|x", "", 4])

    def test_a_text_has_the_same_digest_in_pieces(self):
        url = "https://host/api/v1/files/01900000-0000-7000-8000-000000000000/content?expires=1&signature=ah"
        growing = TextDigest()
        whole = f'"潮" \ud83c\udf0a\n{url} then ({url})'
        for length, char in enumerate(whole, 1):
            growing.add(char)
            self.assertEqual(growing.current(), (length, digest(whole[:length])))

    def test_a_gap_is_an_error(self):
        for relayed, name, event in [
            (0, "stream.joined", {"seq": 9, "truncated": True}),
            (0, "stream.chunk", {"seq": 4, "content": "d"}),
            (0, "stream.error", {"error": {"type": "chunks_lost"}}),
            (3, "stream.done", {"result": None}),
        ]:
            feed(stream := joined(0, relayed=relayed), "ab")
            with self.subTest(name), self.assertRaisesRegex(MusterError, "cannot be relayed"):
                stream.add(name, event)
