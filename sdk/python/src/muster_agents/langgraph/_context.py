"""Records what a graph's nodes change in the run's `context` and `configurable`, and in the handler's variables.
A replay restores these changes.

A node's changes are stored in the row of its writes. Any thread may call this module.
"""

import json
import threading

from langchain_core.runnables import RunnableConfig

from .._attempt.attempt import Attempt
from .._frameworks.context.changes import Root
from .._frameworks.context.steps import restore
from .._frameworks.context.tracker import Call, RecordedChanges, Tracker
from .._frameworks.context.variables import HandlerVariables
from .._shared.errors import ReplayDiverged
from .._shared.values import Object
from ._memory import Graph
from ._records import Row


class NodeContexts:
    def __init__(self, attempt: Attempt, graph: Graph, config: RunnableConfig, options: Object) -> None:
        self._attempt = attempt
        self._tracker = Tracker()
        self._lock = threading.Lock()
        # Graphs commonly share these objects between tasks, so a replay does not insist on their first values.
        values = {**config.get("configurable", {}), "context": options.get("context")}
        self._roots = {name: Root(value, "warn") for name, value in values.items()}
        self._variables = HandlerVariables(attempt.stop.handler, self._tracker.inspector)
        self._roots |= self._variables.used_by(graph.nodes)
        self._is_tracking = self._tracker.tracks(self._roots)
        self._running: dict[str, Call] = {}
        # The changes that wait for their node's writes. A node that LangGraph has retried has several.
        self._unwritten: dict[str, list[RecordedChanges]] = {}

    def begin(self, id: str, name: str, parent_id: str | None) -> None:
        if not self._is_tracking:
            return
        with self._lock:
            call = Call(id, f"the node {name!r}", self._roots, self._running.get(parent_id or ""))
            call.find_contested_objects = self._variables.watch_handler()
            self._running[id] = call
            self._tracker.begin(call)

    def end(self, id: str, has_failed: bool) -> None:
        with self._lock:
            if not (call := self._running.pop(id, None)):
                return
            try:
                recorded = self._tracker.end(call, self._attempt.replay.records.last_order, has_failed)
            except ReplayDiverged as error:
                self._attempt.loop.call_soon_threadsafe(self._attempt.fail_with, error)
                raise
            for warning in call.found_warnings:
                self._attempt.warn(warning)
            if recorded:
                self._unwritten.setdefault(id, []).append(recorded)

    def with_changes(self, row: Row) -> Row:
        with self._lock:
            changes = self._unwritten.pop(row["task"], None)
        return {**row, "context": json.dumps(changes)} if changes else row

    def replay(self, row: Row) -> None:
        for recorded in json.loads(row.get("context", "[]")):
            restore(self._attempt, self._tracker, Call(row["task"], "a node", self._roots), recorded)
