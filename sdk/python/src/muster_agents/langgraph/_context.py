"""Records what a graph's nodes change in the run's `context` and `configurable`. A replay restores these changes.

A node's changes are stored in the row of its writes. Any thread may call this module.
"""

import json
import threading

from langchain_core.runnables import RunnableConfig

from .._attempt.attempt import Attempt
from .._frameworks.context.changes import Roots
from .._frameworks.context.steps import reach_of, restore
from .._frameworks.context.tracker import Call, RecordedChanges, Tracker
from .._frameworks.failures import fail_task
from .._shared.errors import ReplayDiverged
from .._shared.values import Object
from ._memory import Graph
from ._records import Row


class NodeContexts:
    def __init__(self, attempt: Attempt, graph: Graph, config: RunnableConfig, options: Object) -> None:
        self._attempt = attempt
        reach = reach_of(attempt)
        self._tracker = Tracker(reach)
        self._lock = threading.Lock()
        contexts = {**config.get("configurable", {}), "context": options.get("context")}
        self._roots = Roots(contexts, reach.captured_by(graph.nodes))
        self._is_tracking = self._tracker.tracks(self._roots)
        self._running: dict[str, Call] = {}
        # The changes that wait for their node's writes. A node that LangGraph has retried has several.
        self._unwritten: dict[str, list[RecordedChanges]] = {}

    def begin(self, id: str, name: str, parent_id: str | None) -> None:
        if not self._is_tracking:
            return
        with self._lock:
            call = Call(id, f"the node {name!r}", self._roots, self._running.get(parent_id or ""))
            self._running[id] = call
            self._tracker.begin(call)

    def end(self, id: str, has_failed: bool) -> None:
        with self._lock:
            if not (call := self._running.pop(id, None)):
                return
            try:
                recorded = self._tracker.end(call, self._attempt.replay.records.last_order, has_failed)
            except ReplayDiverged as error:
                fail_task(self._attempt, error)
            if recorded:
                self._unwritten.setdefault(id, []).append(recorded)

    def with_changes(self, row: Row) -> Row:
        with self._lock:
            changes = self._unwritten.pop(row["task"], None)
        return {**row, "context": json.dumps(changes)} if changes else row

    def replay(self, row: Row) -> None:
        for recorded in json.loads(row.get("context", "[]")):
            restore(self._attempt, self._tracker, Call(row["task"], "a node", self._roots), recorded)
