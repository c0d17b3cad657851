"""Remembers the realtime messages that nodes have sent, because a node runs again after an `interrupt`.

The server drops a repeated key for 24 hours. That covers a crash, but an answer may come later. So the keys are also
stored in the record of whichever step is following the graph, when that step's try ends.
"""

import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from .._replay.records import Records, state_of
from .._replay.scope import Scope

_SENT = "sent"


class SentMessages:
    def __init__(self) -> None:
        self._keys: set[str] = set()
        self._unstored: dict[str, str] = {}

    def load(self, records: Records) -> None:
        """Reads the keys that earlier attempts, and earlier invocations of the graph, have stored."""
        # The keys derive from the ids of nodes, so those of other graphs do no harm.
        for record in records.all():
            if text := state_of(record).get("node_marks"):
                self._keys |= {key for key, mark in json.loads(text).items() if mark == _SENT}

    @contextmanager
    def stored_in(self, step: Scope) -> Iterator[None]:
        """Adds the new keys to this step's state when the block ends."""
        try:
            yield
        finally:
            if self._unstored:
                earlier = json.loads(step.state.get("node_marks", "{}"))
                step.state["node_marks"] = json.dumps(earlier | self._unstored)
                self._unstored = {}

    async def send_once(self, key: str, send: Callable[[], Awaitable[object]]) -> None:
        if key not in self._keys:
            await send()
            self._keys.add(key)
            self._unstored[key] = _SENT
