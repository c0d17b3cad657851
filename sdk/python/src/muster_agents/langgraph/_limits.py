"""Preserves a graph's recursion and call counts across a crash or a retry.

LangGraph would otherwise reset those counts when the graph resumes, and its limits would start over.

A `Row` is the recorded JSON form of a LangGraph checkpoint or of a node's writes. Its `ns` is the namespace
of the graph or subgraph.
"""

from collections import Counter, defaultdict
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import CheckpointTuple

from .._shared.values import Object
from ._records import Row

# LangChain's middleware enforces a `run_limit` by counting calls in these channels. Checkpoints do not store
# these channels.
COUNTERS = ("run_model_call_count", "run_tool_call_count")
# A special task id. When LangGraph loads a checkpoint, it immediately applies any writes that have this id.
_NO_TASK = "00000000-0000-0000-0000-000000000000"


def counters_in(update: Any) -> Object:
    return {name: update[name] for name in COUNTERS if name in update} if isinstance(update, dict) else {}


class _RecursionLimit(int):
    """A recursion limit that is lower for a resuming graph than for its subgraphs.

    When a graph resumes, LangGraph computes `step + limit` once. This class subtracts `used` in that first
    addition only. The graph's subgraphs use the same object later, so they get the full limit.
    """

    used = 0

    def __radd__(self, step: int) -> int:
        used = self.used
        self.used = 0
        return step + int(self) - used


class UsedLimits:
    """The supersteps and middleware counters that earlier attempts have used, by graph namespace."""

    def __init__(self) -> None:
        self._supersteps: Counter[str] = Counter()
        self._counters: defaultdict[str, Object] = defaultdict(dict)

    def count(self, row: Row) -> None:
        if row.get("is_input"):
            self.forget(row["ns"])
        if "checkpoint" in row:
            self._supersteps[row["ns"]] += 1
        self._counters[row["ns"]] |= row.get("counters", {})

    def forget(self, ns: str) -> None:
        self._supersteps.pop(ns, None)
        self._counters.pop(ns, None)

    def restore(self, config: RunnableConfig, saved: CheckpointTuple) -> CheckpointTuple:
        """Reduces a resuming graph's limits by what earlier attempts have used.

        This changes `config` in place. That works because the graph reads its recursion limit from `config`
        only after loading the checkpoint.
        """
        if "recursion_limit" not in config:
            return saved
        ns = saved.config["configurable"]["checkpoint_ns"]
        if used := self._supersteps.pop(ns, 0):
            limit = _RecursionLimit(config["recursion_limit"])
            limit.used = used
            config["recursion_limit"] = limit
        counters = [(_NO_TASK, name, count) for name, count in self._counters.pop(ns, {}).items()]
        return saved._replace(pending_writes=[*(saved.pending_writes or ()), *counters])
