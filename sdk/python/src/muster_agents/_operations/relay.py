"""Copies (relays) a child task's output into its parent's stream exactly once, for `task.call(stream=True)`.

A task that crashes discards its recent output, so the parent must know which of the copied output is safe.
The child writes a marker, a `step` part, whenever its output so far becomes *permanent* and can no longer be
discarded.

At each marker, the parent *commits*. It stores the marker's sequence number in the call's record, which makes
the copy permanent too. If either worker crashes, a new attempt of the parent discards the output after the
last commit, and continues to copy from there.
"""

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

from .._attempt.attempt import Attempt, log
from .._attempt.children import has_ended
from .._replay.child_stream import ChildStream
from .._replay.outbox import append_part
from .._replay.records import RecordChanges, state_of
from .._replay.scope import Scope, Wait
from .._rest.api import path_of
from .._shared.errors import MusterError, Unavailable

# If the child's stream is silent for this long, the relay checks whether the child is still running. It
# repeats the check every `_CHECK_SECONDS` while the silence lasts.
_FIRST_CHECK_SECONDS = 1
_CHECK_SECONDS = 5
_PAUSE_MS = 5_000
# A task leaves the worker if its child is silent for this long, and the server wakes the task when the child
# writes again. Leaving restarts the copied output, so the task stays longer if the worker has free slots.
_SILENCE_SECONDS_IF_FULL = 5
_SILENCE_SECONDS_MAX = 60


class Relay:
    def __init__(self, attempt: Attempt, scope: Scope, child_id: str) -> None:
        record = attempt.replay.records.get(scope.key)
        # The record's state says how much of the child's output was already copied. Ignore that state if a
        # retry inherited the record (attempt 0), because a retry has a new, empty stream.
        self._stream = ChildStream(child_id, state_of(record) if record["attempt"] else {})
        self._attempt = attempt
        self._scope = scope
        self._child_id = child_id
        self._is_child_active = True
        self._next_check_at = 0.0
        self._last_event_at = time.monotonic()
        self._tasks: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def until_child_ends(self) -> AsyncIterator[None]:
        """Relays output until the child ends, runs the `with` block, and then writes the remaining parts.

        The caller uses the block to wait for its turn in a race.
        """
        attempt = self._attempt
        scope = self._scope
        attempt.relaying.add(scope)

        try:
            await self._follow()
            yield
            while not self._stream.has_ended or self._stream.restart_seq:
                self._start()
                await attempt.until(scope, lambda: self._stream.has_ended)
                if self._stream.restart_seq:
                    self._take_back()
            await self._write()
        except asyncio.CancelledError:
            if scope.unfinished_parts and not attempt.has_ended and attempt.replay.may_commit(scope):
                # The handler has cancelled the call. Record how far the output was copied. Otherwise the
                # handler's next commit would make these parts permanent without any record of them.
                self._record_permanent()
                attempt.replay.commit(scope, [scope.key])
                attempt.send_outbox()
            raise
        finally:
            attempt.relaying.discard(scope)
            self._stop()

    def _has_work(self) -> bool:
        stream = self._stream
        has_output = stream.has_parts and self._attempt.replay.may_send(self._scope)
        return bool(stream.restart_seq) or has_output or self._is_deadlocked()

    def _is_deadlocked(self) -> bool:
        """Returns whether another branch waits for this call's commit, while the child waits for this task's slot."""
        attempt = self._attempt
        is_child_blocked = not self._is_child_active and attempt.children.are_blocked
        return is_child_blocked and bool(self._scope.unfinished_parts) and attempt.has_blocked_commits

    def _keeps_slot(self) -> bool:
        """Returns whether the task must stay on the worker to copy the child's output.

        The task need not stay while the handler has other open operations. In that case the child's output is
        only buffered, so readers lose nothing if the task leaves the worker (is parked).
        """
        expects_parts = self._is_child_active or not self._stream.is_caught_up
        return expects_parts and self._attempt.replay.may_send(self._scope)

    async def _follow(self) -> None:
        attempt = self._attempt
        scope = self._scope

        def can_continue() -> bool:
            return bool(attempt.outcomes.child(self._child_id)) or self._has_work()

        while not attempt.outcomes.child(self._child_id):
            if self._has_work():
                await self._write()
            elif self._keeps_slot():
                self._start()
                await attempt.until(scope, lambda: can_continue() or not self._keeps_slot())
            else:
                await attempt.wait(
                    scope, Wait(children=[self._child_id]), lambda: can_continue() or self._keeps_slot()
                )

    async def _write(self) -> None:
        """Writes the parts that have been read, up to the next commit."""
        attempt = self._attempt
        scope = self._scope
        stream = self._stream
        attempt.raise_if_ended(scope)
        if stream.restart_seq:
            return self._take_back()

        while stream.has_parts:
            seq, part = stream.take()
            if part["type"] == "step":
                if scope.unfinished_parts and not stream.has_ended:
                    return await attempt.commit(scope, lambda: [self._record_permanent()])
            elif seq <= stream.relayed_seq:
                append_part(scope.permanent_parts, part)
            else:
                attempt.replay.write(scope, part)
        attempt.send_outbox()
        if self._is_deadlocked() and not stream.has_ended:
            await attempt.commit(scope, lambda: [self._record_permanent()])

    def _take_back(self) -> None:
        """Removes the copy of the parts that the child has discarded.

        That takes a new attempt, which must begin before another branch's commit makes the copy permanent. If a new
        attempt would repeat a step, the call starts over instead, and the whole stream restarts after that step.
        """
        attempt = self._attempt
        scope = self._scope
        must_stay = bool(attempt.replay.unrepeatable_steps)
        if must_stay or self._stream.has_discarded_permanent:
            attempt.replay.written.mark_outdated()
        if not must_stay:
            self._record_progress()
            attempt.park_for(1)
            attempt.raise_if_ended(scope)

        self._stop()
        self._stream = ChildStream(self._child_id, {"restart": self._stream.restart_seq})
        # The first part only introduces the child.
        scope.permanent_parts = scope.permanent_parts[:1]
        scope.unfinished_parts = []
        scope.buffered_parts = []

    def _record_progress(self) -> str:
        changes: RecordChanges = {"status": "waiting", "state": self._stream.state}
        return self._attempt.replay.record(self._scope, changes)["key"]

    def _record_permanent(self) -> str:
        self._stream.make_permanent()
        return self._record_progress()

    def _start(self) -> None:
        if not self._tasks:
            self._last_event_at = time.monotonic()
            self._next_check_at = time.monotonic() + _FIRST_CHECK_SECONDS
            self._tasks = [asyncio.create_task(self._read()), asyncio.create_task(self._watch_child())]

    def _stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._tasks = []

    async def _read(self) -> None:
        attempt = self._attempt
        while not self._stream.has_ended:
            try:
                await self._read_events()
            except Unavailable as error:
                log.warning("task %s: cannot read the stream of a child task: %s", attempt.task["id"], error)
                # A new attempt must not repeat a running step.
                if not attempt.replay.unrepeatable_steps:
                    return attempt.park_for(_PAUSE_MS)
                await asyncio.sleep(_FIRST_CHECK_SECONDS)
            except Exception as error:
                # Fail the whole task. If the error were raised instead, the handler could catch it and continue
                # with a gap in its output.
                return attempt.fail_with(error)

    async def _read_events(self) -> None:
        attempt = self._attempt
        path = f"{path_of('tasks', self._child_id)}/stream?parts=true"
        async with aclosing(attempt.api.events(path, str(self._stream.read_seq))) as events:
            while not self._stream.has_ended:
                name, event = await anext(events)
                if name == "stream.joined" and event["truncated"]:
                    self._stream.finish_from(await attempt.api.turn(self._child_id))
                else:
                    self._stream.add(name, event)
                self._is_child_active = True
                self._last_event_at = time.monotonic()
                self._next_check_at = time.monotonic() + _FIRST_CHECK_SECONDS
                attempt.wake(self._scope)

    def _is_silent(self) -> bool:
        is_full = self._attempt.transport.needs_slot()
        seconds_max = _SILENCE_SECONDS_IF_FULL if is_full else _SILENCE_SECONDS_MAX
        return time.monotonic() - self._last_event_at >= seconds_max

    async def _watch_child(self) -> None:
        """Polls whether the child is running.

        If the child is not running, it may be waiting for the place that this task occupies on the worker.
        This task is then allowed to leave the worker (to be parked). The server resumes this task when a
        worker claims the child. A child that has been silent for long is treated in the same way.
        """
        while True:
            await self._attempt.keeping.until_thawed()
            if (seconds := self._next_check_at - time.monotonic()) > 0:
                await asyncio.sleep(min(seconds, _FIRST_CHECK_SECONDS))
                continue
            self._next_check_at = time.monotonic() + _CHECK_SECONDS
            seq = self._stream.read_seq
            with suppress(MusterError):
                child = await self._attempt.api.request("GET", path_of("tasks", self._child_id))
                # The status alone is not enough. A child that is assigned to a specific agent stays
                # `in_progress` even after its worker is lost.
                is_waiting = child["status"] == "pending" or child.get("waiting_for")
                self._is_child_active = not (is_waiting or self._is_silent()) or self._stream.read_seq > seq
                # This worker may never be notified that the child has ended. The server notifies only the
                # agent that created the child, and this worker may belong to a different agent.
                if has_ended(child):
                    self._attempt.outcomes.child_ended(child)
            self._attempt.wake(self._scope)
