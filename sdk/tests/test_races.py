"""Runs the cases of races.json: how the clocks of a race's branches move, and how long they hold each other back."""

import json
import unittest
from pathlib import Path

from muster_agents._replay.contenders import Backoff, Contender, join
from muster_agents._replay.records import Records

CASES = json.loads(Path(__file__).with_name("races.json").read_text())


class Races(unittest.TestCase):
    def test_cases(self) -> None:
        for name, actions in CASES.items():
            with self.subTest(name):
                self.open = {}
                self.started = {}
                self.records = Records([], {})
                for action in actions:
                    self.perform(*action)

    def contender_of(self, key: str, now: int) -> Contender | None:
        if key and key not in self.open:
            parent, name = key.rsplit("/", 1)
            kind = name if len(name) > 1 else "branch"
            self.open[key] = join(self.contender_of(parent, now), kind, key, self.records, now)
            self.started[key] = now
        return self.open.get(key)

    def perform(self, now: int, action: str, key: str, value: int | None) -> None:
        own = self.contender_of(key, now)
        since = self.started[key]
        match action:
            case "recorded":
                self.records = Records([{"key": key, "number": 1, "revision": 1}], {})
            case "restore":
                own.restore({"ended_ms": value})
            case "outcome" | "timer":
                own.hold(own.position_of(value), since if action == "timer" else None)
            case "backoff":
                own.backoff = Backoff(own.position(value).time, value, since)
                own.has_news = lambda: False
            case "outside":
                own.note_outside_end(value, now)
            case "finish":
                own.finish(now)
            case "run":
                own.end = own.position(now)
                own.resume(now, has_waited=False)
            case "leave":
                own.is_held = False
                self.open.pop(key).leave(now)
            case "is at":
                self.assertEqual(own.position(now).time, value)
            case "counts from":
                self.assertEqual(own.timer_start(now), value)
            case "is held for":
                delays = [rival.delay_ms(own, now, is_replaying=False) for rival in own.rivals()]
                self.assertEqual(max(delays), value)
            case _:
                self.assertEqual(action, "begin")
