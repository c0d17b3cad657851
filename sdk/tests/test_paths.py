"""Runs the cases of paths.json and blame.json against the Python library."""

import json
import unittest
from pathlib import Path

from server import Server, begin, complete, operation_of

from muster_agents._replay.recorded_path import RecordedPath
from muster_agents._replay.records import Records, stem_of


def cases_of(name):
    return json.loads(Path(__file__).with_name(name).read_text()).items()


def with_defaults(index, key, fields):
    name = stem_of(key).partition(":")[2]
    defaults = {"kind": "step", "name": name, "status": "completed", "attempt": 1, "tries": 1, "revision": 1}
    return {**defaults, "key": key, "number": index + 1, "began": index, "order": index + 1, **fields}


class PathsTest(unittest.TestCase):
    def test_the_shared_cases(self):
        for title, case in cases_of("paths.json"):
            with self.subTest(title):
                stored = [with_defaults(index, *record) for index, record in enumerate(case["records"])]
                records = Records(stored, {})
                path = RecordedPath("", records)
                for action in case["actions"]:
                    self.act(records, path, action)

    def act(self, records, path, action):
        match action:
            case ["begin", key]:
                path.begin(stem_of(key)[1:])
                if record := records.get(key):
                    path.reach(record)
            case ["copy", key, exactness]:
                path.raise_copy(records.get(key), ValueError(), exactness == "exact")
            case ["go_on", how]:
                path.go_on(how)
            case ["owes", key]:
                copy = path.owing_copy()
                self.assertEqual(copy and copy.record["key"], key)
            case ["changed_input", key, expected]:
                self.assertEqual(path.has_unmatched_child_like(key), expected)
            case ["skipped", names]:
                self.assertEqual([record["name"] for record in path.skipped_effects()], names)
            case _:
                self.fail(f"no such action: {action}")


class BlameTest(unittest.TestCase):
    def test_the_shared_cases(self):
        for title, case in cases_of("blame.json"):
            with self.subTest(title):
                self.replay = Server().claim()
                self.scopes = {"": self.replay.root}
                self.errors = {}
                for action in case["actions"]:
                    self.act(*action)

                blame = self.replay.failures.prepare_retry(self.error(*case["raises"]), self.replay.root)
                self.assertEqual([record["key"] for record in blame.failed], case["failed"])
                self.assertEqual([record["name"] for record in blame.later], case["later"])

    def error(self, name, *causes):
        error = self.errors.setdefault(name, ValueError(name))
        error.__cause__ = self.error(*causes) if causes else None
        return error

    def act(self, verb, key, error=None):
        if key not in self.scopes:
            parent, _, name = stem_of(key).rpartition("/")
            self.scopes[key] = begin(self.replay, self.scopes[parent], operation_of(name))
        if verb == "complete":
            complete(self.replay, self.scopes[key], None)
        elif verb == "fail":
            self.replay.record_failure(self.scopes[key], self.error(*error), {"error": {}})
        if verb != "enter":
            self.replay.leave(self.scopes[key])
