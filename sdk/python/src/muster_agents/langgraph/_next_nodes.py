"""Checks that a resuming graph still has the nodes that it must run next.

Without this check, LangGraph would skip a node that was renamed or removed, and end as if the graph had finished.
"""

from collections.abc import Container

from langgraph.checkpoint.base import CheckpointTuple
from langgraph.types import Send

from .._shared.errors import ReplayDiverged

# The channels that say which nodes run next, because of an edge, an edge from several nodes, or a `Send`.
_EDGE_TO = "branch:to:"
_JOIN = "join:"
_SENDS = "__pregel_tasks"


def check_next_nodes(saved: CheckpointTuple, nodes: Container[str], channels: Container[str]) -> None:
    writes = [write[1:] for write in saved.pending_writes or ()]
    for channel, value in [*saved.checkpoint["channel_values"].items(), *writes]:
        next_nodes = []
        if channel.startswith(_EDGE_TO):
            next_nodes = [channel.removeprefix(_EDGE_TO)]
        elif channel == _SENDS:
            sends = value if isinstance(value, list) else [value]
            next_nodes = [send.node for send in sends if isinstance(send, Send)]
        elif channel.startswith(_JOIN) and channel not in channels and _has_arrivals(value):
            sources, _, target = channel.removeprefix(_JOIN).rpartition(":")
            raise ReplayDiverged(
                f"the graph no longer has the edge from {sources!r} to {target!r}, which this task has begun to "
                "follow: restore that edge and its nodes"
            )

        if missing := [name for name in next_nodes if name not in nodes]:
            raise ReplayDiverged(
                f"the graph no longer has the node {missing[0]!r}, which this task must run next: "
                "restore that node"
            )


def _has_arrivals(value: object) -> bool:
    # The channel of a deferred node stores a flag beside the names of the nodes that have finished.
    return bool(value[0] if isinstance(value, tuple | list) and value else value)
