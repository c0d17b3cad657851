"""The library's packages import each other without cycles, and moving a class does not change its stored path."""

import ast
import dataclasses
import graphlib
import importlib
import importlib.util
import pickle
import re
import unittest
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import muster_agents
from muster_agents._frameworks.model_usage import ModelUsage
from muster_agents._replay.results import DeclaredType, decode_result, encode_result

ROOT = Path(muster_agents.__file__).parent

# A client may name a handler as its target, so the alias `Typed` mentions `Task`. Only type checkers import it.
TYPE_ONLY_EXCEPTION = ROOT / "_typed" / "task_type.py"

# Stored data has these paths. Exceptions are all in `_errors`.
STORED_MODULES = {
    "BulkResult": "_selection",
    "ClientUser": "_worker.task_fields",
    "Deal": "_marketplace",
    "Event": "_events",
    "History": "_history",
    "MapResult": "_calls",
    "ModelUsage": "_model_usage",
    "ScheduledBy": "_schedules",
    "Step": "_steps",
    "TaskOutcome": "_cleanups",
    "Undoing": "_undos",
    "Winner": "_races",
}


def imported_names(file: Path) -> Iterator[str]:
    tree = ast.parse(file.read_bytes())
    package = ".".join(file.parent.relative_to(ROOT.parent).parts)
    for node in tree.body if file == TYPE_ONLY_EXCEPTION else ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            module = importlib.util.resolve_name("." * node.level + (node.module or ""), package)
            yield from (f"{module}.{alias.name}" for alias in node.names)


def package_imports() -> dict[str, set[str]]:
    """Maps each package and top-level module to the others that it imports."""
    known = {path.stem for path in ROOT.iterdir()}
    graph: defaultdict[str, set[str]] = defaultdict(set)
    for file in ROOT.rglob("*.py"):
        own = file.relative_to(ROOT).with_suffix("").parts[0]
        for name in imported_names(file):
            library, package, *_ = f"{name}.".split(".")
            if library == "muster_agents" and package != own:
                graph[own].add(package if package in known else "__init__")
    return graph


class Packages(unittest.TestCase):
    def test_packages_have_no_import_cycle(self) -> None:
        # The sorter raises an error that lists the cycle.
        order = list(graphlib.TopologicalSorter(package_imports()).static_order())
        self.assertEqual(order[0], "_shared")

    def test_replay_imports_only_shared_values(self) -> None:
        self.assertEqual(package_imports()["_replay"], {"_shared"})


class LibraryErrors(unittest.TestCase):
    def test_the_library_marks_each_fatal_and_retry_as_its_own(self) -> None:
        """Another owner may read the message of an unmarked error. Use `library_fatal` or `as_library_error`."""
        unmarked = re.compile(r"(?<!as_library_error\()\b(Fatal|Retry|RetryLater)\(")
        for file in set(ROOT.rglob("*.py")) - {ROOT / "_shared" / "errors.py"}:
            with self.subTest(file.relative_to(ROOT)):
                self.assertIsNone(unmarked.search(ast.unparse(ast.parse(file.read_bytes()))))


class ClassPaths(unittest.TestCase):
    def test_storable_classes_keep_their_stored_paths(self) -> None:
        exported = [value for value in vars(muster_agents).values() if isinstance(value, type)]
        for cls in (*exported, ModelUsage):
            if dataclasses.is_dataclass(cls) or issubclass(cls, Exception | tuple | list):
                with self.subTest(cls.__name__):
                    module = "_errors" if issubclass(cls, Exception) else STORED_MODULES[cls.__name__]
                    self.assertEqual(cls.__module__, f"muster_agents.{module}")
                    # LangGraph's serializer finds a class in this way.
                    self.assertIs(getattr(importlib.import_module(cls.__module__), cls.__name__), cls)
                    self.assertIs(pickle.loads(pickle.dumps(cls)), cls)

    def test_a_result_is_read_and_written_with_the_stored_path(self) -> None:
        winner = muster_agents.Winner("first", 1)
        result = {"$muster": "namedtuple", "value": ["first", 1], "class": ["muster_agents._races", "Winner"]}
        stored = {"result": result, "state": {"tagged": True}}
        self.assertEqual(encode_result("a result", winner, DeclaredType(is_exact=True)), stored)
        self.assertEqual(repr(decode_result(stored)), repr(winner))
