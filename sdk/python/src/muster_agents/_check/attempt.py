"""A dry run of a parked task, for `muster-agents check`.

A *parked* task is waiting without a worker, and its handler will be replayed when the wait ends. The dry run
replays the task's step records without claiming the task. It runs no step, sends nothing, and stops where the
records end.

A *scope* is the in-memory state of the handler or of one of its operations, such as a step. A scope
`is_restored` if it has a record from an earlier attempt.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from .._attempt import going_on
from .._attempt.attempt import Attempt
from .._old_records.checkpoint import is_ended_call
from .._replay.frames import Action, Assignment, Frame
from .._replay.records import ROOT_KEY, STARTED_PREFIX, Record, is_finished, is_open, state_of
from .._replay.scope import Operation, Scope, Wait
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._shared.documents import UsageReport, UsageResponse
from .._shared.errors import MusterError

T = TypeVar("T")

# A real worker keeps a waiting task for this long before parking it. During that time, the handler's other
# branches continue, and short sleeps end. To behave the same way, the dry run waits this long for other
# branches, and skips any sleep that is no longer than this.
_LINGER_SECONDS = 2


class ReadOnlyApi(Api):
    async def request(
        self, method: str, path: str, body: Mapping[str, object] | None = None, **query: Any
    ) -> Any:
        # Signing a file's URL is a POST request, but changes nothing.
        if path.startswith("/api/v1/files/") and path.endswith("/url"):
            return await super().request(method, path, body, **query)
        if method != "GET":
            raise MusterError(
                "this request was blocked, because `muster-agents check` must not change data on the server",
                "read_only",
            )
        # Return no steering messages (user input for a running task). A new message would lead the handler
        # into code that has no records.
        return [] if query.get("steering") else await super().request(method, path, **query)


@dataclass
class _NoTransport:
    api: Api
    negotiator: Negotiator
    clock_lead_ms: int = 0

    async def send(self, action: Action, payload: Frame) -> None:
        pass

    def needs_slot(self) -> bool:
        return True

    def chunk_interval(self) -> float:
        return 0

    def can_keep(self) -> bool:
        return False

    async def keep(self, attempt: Attempt) -> None:
        pass


def has_function(scope: Scope) -> bool:
    return scope.operation.kind in ("step", "branch")


def _must_be_reached(record: Record) -> bool:
    # `left_behind` marks a record that an earlier replay has already skipped.
    if record["kind"] == "message" or record.get("left_behind"):
        return False
    # Such a step may have run after a failure. A later try may succeed and never reach it.
    if record.get("cleanup") or state_of(record).get("reverses_nothing"):
        return False
    # This record only stores the id of a background child, and belongs to no operation.
    if record["key"].startswith(STARTED_PREFIX):
        return False
    return is_finished(record) or is_open(record) or "idempotency_key" in state_of(record)


class CheckAttempt(Attempt):
    is_check = True

    def __init__(self, api: ReadOnlyApi, claim: Assignment, added: Mapping[str, Any]) -> None:
        """`added` maps the name of each step that the new code has added to a mock result."""
        super().__init__(_NoTransport(api, Negotiator(api)), claim)
        self.has_returned = False
        self.error: BaseException | None = None
        self._mock_results = added
        self._stopped_scopes: list[Scope] = []
        self._handler_task: asyncio.Task[None] | None = None

    @property
    def stopped_scopes(self) -> list[Scope]:
        """The operations at which the handler's branches have stopped."""
        return [scope for scope in self._stopped_scopes if scope.is_open]

    @property
    def has_stopped(self) -> bool:
        """Whether the handler has ended, or all of its operations have stopped."""
        return self._is_over or (
            self.replay.is_waiting and len(self.replay.waits) == len(self.stopped_scopes)
        )

    @property
    def unreached(self) -> list[Record]:
        """The records that the handler has not reached yet, excluding those inside steps."""
        races = {
            outer.key
            for scope in self.stopped_scopes
            for outer in scope.path
            if outer.operation.kind == "race"
        }
        return [
            record
            for key in (ROOT_KEY, *sorted(races))
            for record in self.replay.records.children_of(key)
            if not self.replay.has_reached(record["key"]) and _must_be_reached(record)
        ]

    async def start(self, handler: Callable[[], Awaitable[Any]]) -> None:
        await self.load()
        self.spawn(self.send_chunks())
        self._handler_task = asyncio.create_task(self._handle(handler))

    async def until_stopped(self, deadline: float) -> None:
        """`deadline` is a time of `time.monotonic()`."""
        await self.changed.until(lambda: self.has_stopped, deadline - time.monotonic())

    async def await_other_branches(self, deadline: float) -> None:
        """Waits for branches that are running between two operations, and may still reach the remaining records."""
        while not self._is_over and self.unreached and time.monotonic() < deadline:
            if not await self.changed.wait(_LINGER_SECONDS):
                return
            await self.until_stopped(deadline)

    def close(self) -> None:
        self.end("parked", is_lost=True)
        if self._handler_task:
            self._handler_task.cancel()
        super().close()

    async def run_in(self, scope: Scope, work: Callable[[], Awaitable[T]]) -> T:
        """Runs the handler. For a step, returns the mock result instead of calling the step's function."""
        if scope.parent:
            return cast(T, self._mock_results[scope.operation.label])
        return await super().run_in(scope, work)

    async def report_usage(self, report: UsageReport) -> UsageResponse:
        return {"wait_ms": 0, "is_spent": False}

    @asynccontextmanager
    async def operation(
        self, operation: Operation, within: Scope | None = None
    ) -> AsyncIterator[tuple[Scope, Record]]:
        async with super().operation(operation, within) as (scope, record):
            # The dry run stops before an unfinished step, sleep or wait for an event. It does not stop
            # here for a question or a call, because those must first be compared with their records. They
            # stop later, in `wait`.
            needs_stop = has_function(scope) or operation.kind in ("sleep", "event")
            if needs_stop and not is_finished(record) and not self._may_pass(scope):
                await self._stop(scope, Wait())
            yield scope, record

    async def wait(self, scope: Scope, wait: Wait, condition: Callable[[], object]) -> None:
        if self._may_pass(scope):
            await super().wait(scope, wait, condition)
        else:
            await self._stop(scope, wait)

    @property
    def _is_over(self) -> bool:
        return self.has_ended or ((self.has_returned or self.error is not None) and not self.replay.working)

    def _may_pass(self, scope: Scope) -> bool:
        """Returns whether the dry run may continue past an operation that has no finished record."""
        operation = scope.operation
        if scope.is_restored:
            return is_ended_call(self.replay.records.get(scope.key))
        is_added = operation.kind == "step" and operation.label in self._mock_results
        is_short = operation.kind == "sleep" and int(operation.digest or 0) <= _LINGER_SECONDS * 1000
        # Continue past a mocked step or a short sleep only if the handler has not reached all records yet.
        return (is_added or is_short) and bool(self.unreached)

    async def _stop(self, scope: Scope, wait: Wait) -> None:
        self._stopped_scopes.append(scope)
        # The condition is never true, so the operation waits until the check ends.
        await super().wait(scope, wait, lambda: False)

    async def _handle(self, handler: Callable[[], Awaitable[Any]]) -> None:
        try:
            await self.run_in(self.replay.root, handler)
            self.has_returned = True
        except (Exception, asyncio.CancelledError) as error:
            self.error = going_on.divergence_behind(self.replay.root, error) or error
        self.changed.notify()
