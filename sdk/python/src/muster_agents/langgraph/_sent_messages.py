"""Remembers the realtime messages that nodes have sent, because a node runs again after an `interrupt`.

The server drops a repeated key for 24 hours. That covers a crash, but an answer may come later. So the keys are also
stored in the record of whichever step is following the graph, when that step's try ends.

A key covers the message's data, which may differ in the next run. So the messages of an interrupted node are also
remembered by their *place*: the recipient, how far the node had got, and the number of messages before them.

A node that has failed or crashed leaves no places. Its next run may take another path, and report a success in the
place of a failure.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from langgraph.config import get_config

from .._attempt.graph_nodes import Send
from .._replay.records import Records, state_of
from .._replay.scope import Scope

_SENT = "sent"


@dataclass
class NodeMessages:
    """The messages of one run of a node, whether they were sent or not."""

    keys: set[str] = field(default_factory=set)
    # For each place, the key of the message that recipients have received.
    places: dict[str, str] = field(default_factory=dict)
    # The messages that were taken for changed copies, by the key of the original.
    dropped: dict[str, tuple[str, Send]] = field(default_factory=dict)


class SentMessages:
    def __init__(self) -> None:
        # Maps a message's key to `_SENT`, and a place to the key of the message that was sent there.
        self._marks: dict[str, str] = {}
        self._unstored: dict[str, str] = {}

    def load(self, records: Records) -> None:
        """Reads the marks that earlier attempts, and earlier invocations of the graph, have stored."""
        # The marks derive from the ids of nodes, so those of other graphs do no harm.
        for record in records.all():
            if text := state_of(record).get("node_marks"):
                self._marks |= json.loads(text)

    @contextmanager
    def stored_in(self, step: Scope) -> Iterator[None]:
        """Adds the new marks to this step's state when the block ends."""
        try:
            yield
        finally:
            if self._unstored:
                earlier = json.loads(step.state.get("node_marks", "{}"))
                step.state["node_marks"] = json.dumps(earlier | self._unstored)
                self._unstored = {}

    async def send_once(self, node: NodeMessages, place: str, key: str, send: Send) -> None:
        earlier_key = self._marks.get(place)
        node.keys.add(key)
        node.places[place] = earlier_key or key

        if key in self._marks:
            # If another message was taken for a changed copy of this one, the two have only changed places.
            if displaced := node.dropped.pop(key, None):
                await self._send(*displaced)
        elif earlier_key and earlier_key not in node.keys:
            node.dropped[earlier_key] = (key, send)
        else:
            await self._send(key, send)

    def keep_places(self, node: NodeMessages) -> None:
        """Call this when the node is interrupted."""
        self._marks |= node.places
        self._unstored |= node.places

    async def _send(self, key: str, send: Send) -> None:
        await send()
        self._marks[key] = _SENT
        self._unstored[key] = _SENT


def progress_of_node() -> list[str]:
    """Describes how often the calling node has called `interrupt`, a subgraph and a `@task`."""
    scratchpad = get_config()["configurable"]["__pregel_scratchpad"]
    counters = (scratchpad.interrupt_counter, scratchpad.subgraph_counter, scratchpad.call_counter)
    # Calling a counter would advance it. Only the text of its `itertools.count` shows the value.
    return [repr(getattr(counter._counter, "__self__", None)) for counter in counters]
