"""One claim on a task: the state that its operations share, and the sending of its output."""

import asyncio
import logging
import math
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import Any, Protocol

from ._api import Api
from ._errors import Fatal, MusterError
from ._notifier import Notifier
from ._replay import Replay, Scope, Wait
from ._values import Object, copy_json

log = logging.getLogger("muster_agents")

_CLAIM_ENDED = ("claim_lost", "task_not_active")
_OTHER_BRANCHES_SECONDS = 10

_current_scope: ContextVar[Scope | None] = ContextVar("muster_scope", default=None)


class Transport(Protocol):
    api: Api

    async def send(self, action: str, payload: Object) -> None: ...

    def needs_slot(self) -> bool: ...

    def chunk_interval(self) -> float: ...


def checked_json(what: str, value: Any) -> Any:
    try:
        return copy_json(value)
    except (TypeError, ValueError) as error:
        raise Fatal(f"{what} must be JSON: {error}") from None


class Attempt:
    def __init__(self, transport: Transport, claim: Object) -> None:
        self.api = transport.api
        self.task: Object = claim["task"]
        self.number: int = claim["attempt"]
        self.claim = {"task_id": self.task["id"], "attempt": self.number}
        self.replay = Replay((claim["checkpoint"] or {}).get("state"))
        self.changed = Notifier()
        self.question_ids = {entry.get("question") for entry in self.replay.entries.values()}
        # What the server has announced since it was last read: `question:<id>`, `child:<id>` or `messages`.
        self.news: set[str] = set()
        self.sent_at = time.monotonic()
        self.has_ended = False
        self.transport = transport
        self.has_earlier_output = claim["last_seq"] > 0
        self._written = Notifier()
        self._is_lost = False
        self._refusal: MusterError | None = None

    def announce(self, news: str) -> None:
        self.news.add(news)
        self.changed.notify()

    def end(self, *, is_lost: bool = False) -> None:
        """Cancels the handler. Unless the claim is lost, the task is released."""
        self.has_ended = True
        self._is_lost |= is_lost
        self.changed.notify()

    def raise_if_ended(self) -> None:
        if self.has_ended:
            raise asyncio.CancelledError

    def scope(self) -> Scope:
        self.raise_if_ended()
        scope = _current_scope.get()
        while scope and scope not in self.replay.operations:
            scope = scope.parent
        return scope or self.replay.root

    @asynccontextmanager
    async def operation(self, name: str) -> AsyncIterator[Scope]:
        scope = self.replay.enter(self.scope(), name)
        token = _current_scope.set(scope)
        self.changed.notify()
        has_outcome = False
        try:
            # Branches that start together must know of each other before one of them writes or ends.
            await asyncio.sleep(0)
            try:
                yield scope
            except Exception:
                await self._await_other_branches(scope)
                await self.until(lambda: self.replay.may_leave(scope))
                has_outcome = True
                raise
            await self.until(lambda: self.replay.may_leave(scope))
            has_outcome = True
        finally:
            _current_scope.reset(token)
            self.replay.leave(scope, has_outcome)
            self.changed.notify()

    async def _await_other_branches(self, failing: Scope) -> None:
        """A task group cancels them at the first error, and the next try would repeat their running steps."""
        failing.is_failing = True
        self.changed.notify()
        if failing.order == math.inf:
            with suppress(asyncio.TimeoutError):
                are_done = self.until(lambda: all(scope.is_failing for scope in self.replay.working()))
                await asyncio.wait_for(are_done, _OTHER_BRANCHES_SECONDS)

    async def until(self, condition: Callable[[], object]) -> None:
        await self.changed.until(lambda: self.has_ended or condition())
        self.raise_if_ended()

    async def wait(self, scope: Scope, wait: Wait, news: str) -> None:
        """Waits for an announcement. Meanwhile the task may be parked."""
        scope.wait = wait
        self.changed.notify()
        await self.until(lambda: news in self.news)
        self.news.discard(news)
        scope.wait = None
        self.changed.notify()

    async def write(self, part: Object) -> None:
        self.replay.write(self.scope(), part)
        self._written.notify()
        if self.replay.outbox.is_full:
            await self.until(lambda: not self.replay.outbox.is_full)
        # A handler that awaits nothing else must not starve the connection.
        await asyncio.sleep(0)

    def take_message(self, key: str, message: Object) -> None:
        self.replay.take_message(key, message)
        self._written.notify()

    async def commit(self, scope: Scope, entry: Object, part: Object | None = None) -> None:
        await self.until(lambda: self.replay.may_commit(scope))
        if part:
            scope.held.append(part)
        self.replay.commit(scope, entry)
        step = self.replay.outbox.added_steps
        self._written.notify()
        self.changed.notify()
        await self.until(lambda: self.replay.outbox.stored_steps >= step)

    async def send(self, action: str, **fields: Any) -> None:
        if self._is_lost:
            return
        self.sent_at = time.monotonic()
        try:
            await self.transport.send(action, {**self.claim, **fields})
        except MusterError as error:
            if error.code not in _CLAIM_ENDED:
                raise
            self.end(is_lost=True)

    async def send_chunks(self) -> None:
        outbox = self.replay.outbox
        while True:
            await self._written.until(lambda: outbox.backlog)
            was_full = outbox.is_full
            action, fields = outbox.take()
            try:
                await self.send(action, **fields)
            except MusterError as error:
                self._refusal = error
                return self.end()
            outbox.acknowledge()
            if was_full or self.has_ended or "checkpoint" in fields:
                self.changed.notify()
            elif outbox.backlog <= 1 and outbox.stored_steps == outbox.added_steps:
                await self.changed.wait(self.transport.chunk_interval())

    async def flush(self) -> None:
        await self.changed.until(lambda: self._is_lost or self._refusal or not self.replay.outbox.backlog)
        if self._refusal:
            raise self._refusal


def is_already_answered(error: MusterError) -> bool:
    """The library's ids are well-formed, so the server refuses one only once its question is answered."""
    return bool(error.details.get("field") == "questions[0].id")
