"""Runs the cases of races.json: how the clocks of a race's branches move, and how long they block each other."""

import json
import unittest
from pathlib import Path

from muster_agents._replay.race_order import Backoff, RaceOperation, join_race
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

    def operation_at(self, key: str, now: int) -> RaceOperation | None:
        if key and key not in self.open:
            parent, name = key.rsplit("/", 1)
            kind = name if len(name) > 1 else "branch"
            self.open[key] = join_race(self.operation_at(parent, now), kind, key, self.records, now)
            self.started[key] = now
        return self.open.get(key)

    def perform(self, now: int, action: str, key: str, value: int | None) -> None:
        operation = self.operation_at(key, now)
        since = self.started[key]
        match action:
            case "recorded":
                self.records = Records([{"key": key, "number": 1, "revision": 1}], {})
            case "restore":
                operation.restore({"ended_ms": value})
            case "outcome" | "timer":
                operation.block(operation.wait_end_position(value), since if action == "timer" else None)
            case "backoff":
                operation.backoff = Backoff(operation.position(value).time, value, since)
                operation.may_be_over = lambda: False
            case "outside":
                operation.record_outside_wait_end(value, now)
            case "finish":
                operation.finish(now)
            case "run":
                operation.end = operation.position(now)
                operation.resume(now, has_waited=False)
            case "leave":
                operation.is_blocked = False
                self.open.pop(key).leave(now)
            case "is at":
                self.assertEqual(operation.position(now).time, value)
            case "counts from":
                self.assertEqual(operation.timer_start(now), value)
            case "is held for":
                delays = [
                    competitor.delay_ms(operation, now, is_replaying=False)
                    for competitor in operation.competitors()
                ]
                self.assertEqual(max(delays), value)
            case _:
                self.assertEqual(action, "begin")
