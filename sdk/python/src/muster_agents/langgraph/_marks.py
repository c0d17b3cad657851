"""Stores *marks*, which tell a later attempt what a node has done although its writes were never recorded.

A mark says that a node is sending a realtime message, or has sent it. Marks are stored in the
record of whichever step is following the graph at that moment. Unlike the end of a step, that makes no output
permanent, so it is safe while a model's reply is being streamed.
"""

import json
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from .._attempt.attempt import Attempt
from .._replay.records import state_of
from .._replay.scope import Scope
from .._shared.errors import MusterError

_UNSENT = "unsent"
_SENDING = "sending"
_SENT = "sent"
# Each new mark rewrites the step's record. A step therefore has at most this many marks for single messages.
_MARKS_PER_STEP_MAX = 100


class NodeMarks:
    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._earlier: dict[str, str] = {}
        self._newest: dict[str, str] = {}
        # The step that is following the graph, and its marks. Between two steps, new marks wait in `_unsaved`.
        self._scope: Scope | None = None
        self._step_marks: dict[str, str] = {}
        self._unsaved: dict[str, str] = {}
        # The number of the commit that has the newest saved marks.
        self._last_commit = 0
        self._is_closed = False

    def load(self) -> None:
        """Reads the marks that earlier attempts, and earlier invocations of the graph, have stored."""
        # The keys of marks derive from the ids of nodes, so the marks of other graphs do no harm.
        for record in self._attempt.replay.records.all():
            if text := state_of(record).get("node_marks"):
                self._earlier |= json.loads(text)
        self._newest = dict(self._earlier)

    @contextmanager
    def stored_in(self, scope: Scope) -> Iterator[None]:
        """Stores new marks in this step's record until the block ends."""
        self._scope = scope
        self._step_marks = json.loads(scope.state.get("node_marks", "{}"))
        self._save()
        try:
            yield
        finally:
            self._scope = None

    def close(self) -> None:
        """Call this when no more steps follow. A message that a node has not awaited is then sent without a mark."""
        self._is_closed = True
        self._attempt.changed.notify()

    async def send_once(self, node_id: str, key: str, send: Callable[[bool], Awaitable[None]]) -> None:
        """Sends a node's message, unless an earlier run of the node has sent it.

        The argument of `send` says whether an earlier run may have sent the message.
        """
        status = self._newest.get(key, _UNSENT)
        if status == _SENT:
            return

        # One mark covers all of a node's messages that get no mark of their own.
        shared_key = f"more of {node_id}"
        may_have_been_sent = status == _SENDING or (key not in self._newest and shared_key in self._earlier)
        if key not in self._newest and len(self._step_marks) >= _MARKS_PER_STEP_MAX:
            await self._store(shared_key, _SENDING)
            return await send(may_have_been_sent)

        await self._store(key, _SENDING)
        try:
            await send(may_have_been_sent)
        except MusterError:
            self._put(key, status)
            raise
        await self._store(key, _SENT)

    async def _store(self, key: str, mark: str) -> None:
        """Sets a mark, and waits until the server has stored it."""
        attempt = self._attempt
        self._put(key, mark)
        await attempt.changed.until(lambda: attempt.has_ended or self._is_closed or key not in self._unsaved)

        commit = self._last_commit
        await attempt.changed.until(
            lambda: attempt.has_ended or attempt.replay.outbox.stored_commits >= commit
        )
        attempt.raise_if_ended()

    def _put(self, key: str, mark: str) -> None:
        if self._newest.get(key) != mark:
            self._newest[key] = mark
            self._unsaved[key] = mark
            self._save()

    def _save(self) -> None:
        attempt = self._attempt
        if not self._scope or not self._unsaved or attempt.has_ended:
            return

        self._step_marks |= self._unsaved
        self._unsaved = {}
        self._scope.state["node_marks"] = json.dumps(self._step_marks)
        attempt.replay.record(self._scope, {"status": "running"})
        while attempt.replay.records.has_pending:
            self._last_commit = attempt.replay.save()
        attempt.send_outbox()
        attempt.changed.notify()
