"""Stores a call's changes to its context in the record of the call's step, and restores them in a replay."""

import asyncio
import json
import sys
import types
from collections.abc import Awaitable, Callable, Coroutine, Generator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from ..._attempt.attempt import Attempt
from ..._attempt.attempt_vars import AttemptVar
from ..._replay.records import is_finished, state_of
from ..._replay.scope import Scope
from ..._shared.errors import ReplayDiverged
from ..failures import fail_task
from .changes import Roots
from .reach import Reach
from .tracker import Call, RecordedChanges, Tracker

T = TypeVar("T")

# The longest wait for recorded steps to be replayed. The limit is needed because a new version of the code
# may no longer run a recorded step.
_REPLAY_SECONDS_MAX = 1


@dataclass
class _AttemptState:
    reach: Reach
    tracker: Tracker
    # The call whose coroutine is executing.
    active: Call | None = None
    # For each scope's key, the `order` of the last finished record inside it that new calls still wait for.
    awaited_orders: dict[str, int] = field(default_factory=dict)


_states: WeakKeyDictionary[Attempt, _AttemptState] = WeakKeyDictionary()
_current_call: AttemptVar[Call | None] = AttemptVar("muster_context_call", default=None)


def _state_of(attempt: Attempt) -> _AttemptState:
    if attempt not in _states:
        reach = Reach(attempt.handler)
        _states[attempt] = _AttemptState(reach, Tracker(reach))
        # A tool that has captured the task would keep the weak key alive.
        if handler := attempt.stop.handler:
            handler.add_done_callback(lambda _: _states.pop(attempt, None))
    return _states[attempt]


def reach_of(attempt: Attempt) -> Reach:
    return _state_of(attempt).reach


def restore(attempt: Attempt, tracker: Tracker, call: Call, recorded: RecordedChanges) -> None:
    try:
        tracker.restore(call, recorded, attempt.stop.handler)
    except ReplayDiverged as error:
        fail_task(attempt, error)


class TrackedStep:
    """Put `restoring` around the step, and run the step's function through `track`."""

    def __init__(self, attempt: Attempt, subject: str, roots: Roots) -> None:
        self._attempt = attempt
        self._state = _state_of(attempt)
        self._call = Call("", subject, roots, _current_call.get(attempt))
        self.has_run = False

    def restoring(self) -> ExitStack:
        failures = self._attempt.replay.failures
        ended_before = failures.last_ended

        # This also runs for a step that has failed or was cancelled, because such a step has changes too.
        def restore_if_skipped() -> None:
            scope = failures.last_ended
            if scope and scope is not ended_before and not self.has_run and not self._attempt.has_ended:
                self._restore(scope)

        stack = ExitStack()
        stack.callback(restore_if_skipped)
        return stack

    async def track(self, work: Callable[[], Awaitable[T]]) -> T:
        self.has_run = True
        tracker = self._state.tracker
        call = self._call
        if not tracker.tracks(call.roots):
            return await work()

        scope = self._attempt.scope()
        call.key = scope.key
        scope.state.pop("context_changes", None)
        await self._await_recorded_changes(scope.path[-2])

        async def work_until_committable() -> T:
            result = await work()
            # Later records will include this call's changes, so this call must be recorded before them.
            await self._attempt.changed.until(lambda: self._attempt.replay.may_commit(scope))
            return result

        tracker.begin(call, self._state.active)
        token = _current_call.set(self._attempt, call)
        has_failed = True
        try:
            result: T = await self._observe(work_until_committable())
            has_failed = False
            return result
        finally:
            # `reset` fails if the garbage collector closes this coroutine in another context.
            with suppress(ValueError):
                _current_call.reset(token)
            self._record(scope, has_failed)

    async def observe_unrecorded(self, work: Callable[[], Awaitable[T]]) -> T:
        """Runs a function that is not a step, so that its changes are not taken for those of a parallel step."""
        tracker = self._state.tracker
        call = self._call
        if not tracker.tracks(call.roots):
            return await work()

        async def perform() -> T:
            return await work()

        call.key = f"unrecorded {id(call)}"
        call.is_recorded = False
        tracker.begin(call, self._state.active)
        token = _current_call.set(self._attempt, call)
        try:
            result: T = await self._observe(perform())
            return result
        finally:
            with suppress(ValueError):
                _current_call.reset(token)
            tracker.end(call, self._attempt.replay.records.last_order, has_failed=False)

    def _record(self, scope: Scope, has_failed: bool) -> None:
        try:
            recorded = self._state.tracker.end(
                self._call, self._attempt.replay.records.last_order, has_failed
            )
        except ReplayDiverged as error:
            fail_task(self._attempt, error)
        if recorded:
            scope.state["context_changes"] = json.dumps(recorded)

    def _restore(self, scope: Scope) -> None:
        record = self._attempt.replay.records.get(scope.key)
        has_ended = is_finished(record) or record.get("status") == "withdrawn"
        if has_ended and (text := state_of(record).get("context_changes")):
            self._call.key = scope.key
            restore(self._attempt, self._state.tracker, self._call, json.loads(text))

    async def _await_recorded_changes(self, parent: Scope) -> None:
        """Makes a new step wait until the recorded steps that ran in parallel have restored their changes."""
        orders = self._state.awaited_orders
        if parent.key not in orders:
            finished = filter(is_finished, self._attempt.replay.records.children_of(parent.key))
            with_changes = [record for record in finished if "context_changes" in state_of(record)]
            orders[parent.key] = max((record.get("order", 0) for record in with_changes), default=0)
        await self._attempt.changed.until(
            lambda: parent.last_order >= orders[parent.key], _REPLAY_SECONDS_MAX
        )
        orders[parent.key] = 0

    @types.coroutine
    def _observe(self, coroutine: Coroutine[Any, Any, T]) -> Generator[Any, Any, T]:
        """Awaits a coroutine, and looks for edits whenever it resumes or pauses. Those in between are its own."""
        state = self._state
        call = self._call
        error: BaseException | None = None
        while True:
            outer = state.active
            state.tracker.look_if_parallel(outer)
            state.active = call
            try:
                awaited = coroutine.throw(error) if error else coroutine.send(None)
            except StopIteration as stop:
                result: T = stop.value
                return result
            finally:
                state.tracker.look_if_parallel(call)
                state.active = outer

            call.is_unobserved = _is_delegating(awaited)
            error = None
            try:
                yield awaited
            except BaseException as thrown:
                error = thrown


def _is_delegating(awaited: Any) -> bool:
    """Returns whether the current asyncio task is about to wait for a thread or for another task."""
    # Tasks and the results of `gather` are subclasses of `Future`.
    if awaited is not None and type(awaited) is not asyncio.Future:
        return True
    # `run_in_executor` and `shield` return a plain future, but attach a callback to it.
    if getattr(awaited, "_callbacks", None):
        return True

    # pydantic-ai runs synchronous tools in AnyIO's threads.
    threads = sys.modules.get("anyio.to_thread")
    borrowers = threads.current_default_thread_limiter().statistics().borrowers if threads else ()
    return asyncio.current_task() in borrowers
