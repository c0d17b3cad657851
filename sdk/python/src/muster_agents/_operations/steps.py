"""Implements `task.step`, which runs a function, and tries it again if it fails.

The function's result or exception is stored on the server in a *record*. When the handler is replayed, the
step returns the recorded outcome instead of running the function again.

Each branch of `task.race` also runs as a `StepRun`. The `await_turn_*` calls delay such a branch until no
other branch can finish earlier. They do nothing outside a race.
"""

import asyncio
import functools
import hashlib
import time
import uuid
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import KW_ONLY, FrozenInstanceError, dataclass, field
from typing import Any

from .._attempt import going_on
from .._attempt.attempt import Attempt
from .._attempt.graph_nodes import current_node
from .._attempt.unstopped_steps import await_earlier_try
from .._old_records.errors import restore_old_error
from .._replay.digests import digest_of_arguments
from .._replay.race_order import Backoff
from .._replay.record_matching import PARTIAL_PREFIX, changed_effect_error
from .._replay.records import FORMAT, Record, RecordChanges, RecordState, is_finished, state_of
from .._replay.results import DeclaredType, decode_result, encode_result
from .._replay.scope import Operation, Scope, Wait
from .._replay.thrown import restore_error, store_error
from .._shared.class_paths import pin_class_paths
from .._shared.encoding import OMITTED_IF_NONE
from .._shared.errors import Fatal, ReplayDiverged, Retry, RetryLater, TimedOut, describe_error, library_fatal
from .._shared.option_names import checks_option_names
from .._shared.values import Duration, milliseconds
from .._typed.task_type import Typed, resolve
from .handover import block_if_draining
from .meters import check_budget
from .race_waits import await_turn_for_step, await_turn_for_timer, await_turn_to_win
from .started_children import continue_children_in
from .undos import register_undo
from .waits import extend_deadline, extend_deadline_for_retry, is_stalled, wait_until

_TIMEOUT_MARGIN_SECONDS = 5
_BACKOFF_MS_MAX = 600_000
# How long a step with an undo may run on after its caller has stopped waiting. The server waits only a minute
# for the step, so the task gets its warning before the step is interrupted.
_OUTLIVE_SECONDS = 90

Work = Callable[[], Awaitable[Any]]


@checks_option_names
@dataclass(frozen=True)
class Step:
    """The name and options of a step, as in `task.step(Step("charge", retries=3), charge, order)`."""

    name: str
    _: KW_ONLY
    id: str | int | None = None
    """Distinguishes steps that have the same name.

    Suppose that a handler charges several orders in parallel, each in a step named "charge". A replay may
    start these steps in a different sequence, so the library finds each step's recorded result by the step's
    arguments. If the arguments do not identify the step, set an id, as in `Step("charge", id=order_id)`.
    """
    formerly: str | None = None
    """The previous name of a renamed step. A replay reuses a result that was recorded under that name."""
    retries: int | None = None
    """The number of times to run a failed step again before `task.step` raises the step's error.

    If a step uses up its `retries` and the handler does not catch the step's error, the task fails. Muster lists the
    task among the dead letters, which are failed tasks that you can inspect and retry.
    """
    backoff: Duration = 1
    """The delay before a failed step runs for the second time.

    The default `backoff` is one second. The delay doubles each time the step fails again, up to ten minutes.
    """
    timeout: Duration | None = None
    """The time limit for each try of the step. A try that takes longer is cancelled and fails with `TimedOut`.

    Python cannot interrupt a thread, so a synchronous step function keeps running after its timeout. So does the
    function of a step that has an `undo`. The next try waits for the function to return. If that takes over a
    minute, the task fails, unless the step has taken its idempotency key.
    """
    undo: "str | Typed | None" = field(default=None, metadata={OMITTED_IF_NONE: True})
    """The capability that undoes this step if the task fails, is cancelled or misses its deadline.

    Undos run as separate tasks, in the reverse order of their steps. The undo's handler reads the step's idempotency
    key and result from `task.undoing`. The undo also runs if the step itself failed or was cut short, so it must
    tolerate that there is nothing to undo. If the step fails and the task still completes, the task gets
    the warning `undo_not_run`.

    A cancellation, a timeout or a lost race lets the step's function finish, so that the undo cannot overtake it.
    """
    repeatable: bool | None = field(default=None, metadata={OMITTED_IF_NONE: True})
    """Declares that the step's function may run again from its first line.

    While a step waits, for example in `task.call`, its task normally stays in the worker's memory. With this option,
    the worker drops the task instead, and the replay runs the step again. A step with a `timeout` always stays.
    """
    reverses_nothing: bool | None = field(default=None, metadata={OMITTED_IF_NONE: True})
    """Declares that the step reverses no earlier step. A notification is an example.

    If any other step runs between a failure and its re-raise, the task gets no further try.
    """

    def __post_init__(self) -> None:
        if isinstance(self.backoff, str):
            # Otherwise a misspelling would be noticed only when the step fails.
            milliseconds(self.backoff)
        if (self.retries or 0) < 0 or (self.timeout is not None and not milliseconds(self.timeout)):
            raise library_fatal(
                f"step {self.name!r}: `retries` must be 0 or more, and `timeout` must be positive"
            )

    def operation(self, digest: str) -> Operation:
        """:meta private:"""
        suffix = "" if self.id is None else f"@{self.id}"
        former_name = self.formerly and f"step:{self.formerly}{suffix}"
        return Operation(
            f"step:{self.name}{suffix}",
            "step",
            str(self.name),
            digest,
            None if suffix else "step",
            former_name,
        )


@dataclass
class StepRun:
    attempt: Attempt
    step: Step
    work: Work
    declared: DeclaredType
    # Called just before the outcome is recorded.
    on_settled: Callable[[Scope], None] = lambda _: None
    # Called with the recorded result if the step does not run.
    on_replayed: Callable[[Scope, Any], Awaitable[None]] | None = None
    # False for the library's own steps, which are short and repeatable, and may start during a shutdown.
    is_from_application: bool = False
    # The step's function and arguments, through which a replay finds the class of a recorded error.
    nearby: Sequence[object] = ()
    # The step's function and arguments, if the application chose them. An adapter's arguments may vary by design.
    application_call: functools.partial[Any] | None = None

    async def run(self, operation: Operation, within: Scope | None = None) -> Any:
        try:
            return await self._run(operation, within)
        except FrozenInstanceError as error:
            # `contextlib` assigns to the `__traceback__` of each error that passes it, which a frozen dataclass
            # rejects. The handler must get the step's error instead.
            if "__traceback__" not in str(error) or not (frozen := error.__context__):
                raise
        raise frozen

    async def _run(self, operation: Operation, within: Scope | None) -> Any:
        attempt = self.attempt
        async with attempt.operation(operation, within) as (scope, record):
            if self.step.reverses_nothing:
                scope.state["reverses_nothing"] = True

            # A retry of the task may skip this step, but still needs the background children that the step
            # started. A finished step is always skipped. A withdrawn step is one that the handler cancelled
            # earlier. It is skipped if the handler cancels it again.
            if is_finished(record) or record.get("status") == "withdrawn":
                await continue_children_in(attempt, scope)
            if is_finished(record):
                if self._has_changed_input(operation, record):
                    self._report_changed_input(operation, record)
                return await self._replay_outcome(scope, record)

            encoded = await self._run_with_retries(scope, record)
            attempt.raise_if_ended(scope)
            await self._settle(scope)
            await self._finish(scope, {"status": "completed", **encoded})
            if self.step.undo is not None:
                attempt.stop_reports.forget_result(scope.key)
            return decode_result(encoded, self.declared)

    def _report_changed_input(self, operation: Operation, record: Record) -> None:
        """Ends the attempt if a charge or a message would be lost. Records of an old format allowed the change."""
        attempt = self.attempt
        if operation.is_effect and attempt.replay.records.format_of(record["key"]) >= 2:
            attempt.fail_with(changed_effect_error(record["name"]))
            attempt.raise_if_ended()
        attempt.warn("step_input_changed", record["name"])

    def _has_changed_input(self, operation: Operation, record: Record) -> bool:
        """Returns whether a step without an id got the record of other arguments, because of its position."""
        if operation.matching != "step" or not (self.application_call or operation.is_effect):
            return False
        if "digest" not in record or record["digest"] in operation.earlier_digests:
            return False
        # The author has declared that the step under the former name did this work, whatever its arguments.
        if operation.former_name is not None and record["name"] != operation.label:
            return False

        recorded_hash = record["digest"].removeprefix(PARTIAL_PREFIX)
        if recorded_hash == (operation.digest or "").removeprefix(PARTIAL_PREFIX):
            return False

        # The arguments of a retry rightly differ if they contain the task's id.
        if call := self.application_call:
            own_id, *earlier_ids = self.attempt.replay.task_ids
            for earlier_id in earlier_ids:
                earlier_digest = digest_of_arguments(call.args, call.keywords, (own_id, earlier_id))
                if recorded_hash == earlier_digest.removeprefix(PARTIAL_PREFIX):
                    return False
        return True

    async def _finish(self, scope: Scope, changes: RecordChanges) -> None:
        await self.attempt.finish(scope, changes)

    async def _settle(self, scope: Scope) -> None:
        if scope.operation.kind == "branch":
            await await_turn_to_win(self.attempt, scope)
        self.on_settled(scope)

    async def _replay_outcome(self, scope: Scope, record: Record) -> Any:
        await self.attempt.replay_output(scope, record)
        if record["status"] == "completed":
            result = decode_result(record, self.declared)
            if self.on_replayed:
                await self.on_replayed(scope, result)
            return result

        def stop_at_gap() -> None:
            if not self.attempt.has_ended:
                self.attempt.stop_from_any_thread(
                    ReplayDiverged(
                        f"the handler read a part of the error of step {record['name']!r} that a replay's copy "
                        "lacks. Catch the error inside the step, and return what the handler needs",
                        record["name"],
                    )
                )

        is_old = self.attempt.replay.records.format_of(scope.key) < FORMAT
        restore = restore_old_error if is_old else restore_error
        error, is_exact = restore(state_of(record).get("thrown", "{}"), self.nearby, stop_at_gap)
        self.attempt.replay.replay_failure(scope, error, is_exact)
        raise error

    async def _run_with_retries(self, scope: Scope, record: Record) -> RecordChanges:
        started_at = time.monotonic()
        status = record.get("status")
        state = state_of(record)

        try:
            # An earlier attempt left this step in the delay between two tries, so wait for the rest of that
            # delay.
            if status == "waiting":
                await extend_deadline_for_retry(self.attempt, record)
                await self._back_off(scope, state.get("until", 0), needs_new_attempt=False)
            await await_same_cancellation(record)
            unregistered_undo = self.step.undo
            while True:
                if scope.operation.kind == "step":
                    await check_budget(self.attempt, scope)
                    await await_turn_for_step(self.attempt, scope)
                if self.is_from_application:
                    await block_if_draining(self.attempt, scope)
                # A dry run passes an added step with a mock result, so the step needs no undo.
                if unregistered_undo is not None and not self.attempt.is_check:
                    self.attempt.replay.record(scope, {"status": "running"})
                    key = await _stored_key(self.attempt, scope)
                    await register_undo(self.attempt, scope, key, resolve(unregistered_undo)[0])
                    unregistered_undo = None
                try:
                    value = await self._run_function(scope)
                    return encode_result(f"the result of step {self.step.name!r}", value, self.declared)
                except Exception as error:
                    if divergence := going_on.divergence_behind(scope, error):
                        self.attempt.fail_with(divergence)
                    self.attempt.raise_if_ended(scope)
                    await self._retry_or_raise(scope, error)
        except asyncio.CancelledError as error:
            self.attempt.raise_if_ended(scope)
            state = {"cancelled_after": time.monotonic() - started_at}
            self.attempt.replay.record_failure(scope, error, {"status": "withdrawn", "state": state})
            raise

    async def _run_function(self, scope: Scope) -> Any:
        unrepeatable_steps = self.attempt.replay.unrepeatable_steps
        # A replay would start the timeout again, so that it could never end a wait.
        may_be_dropped = self.step.repeatable and self.step.timeout is None
        if self.is_from_application and not may_be_dropped:
            unrepeatable_steps.add(scope)
        try:
            value = await self._try_once(scope)
            await going_on.before_step_returns(self.attempt, scope)
            return value
        finally:
            unrepeatable_steps.discard(scope)
            scope.timeout_at = None

    async def _try_once(self, scope: Scope) -> Any:
        attempt = self.attempt
        work = functools.partial(self._watch_work, scope, scope.generation)
        if self.step.timeout is None and self.step.undo is None:
            return await attempt.run_in(scope, work)

        timeout_ms = None if self.step.timeout is None else milliseconds(self.step.timeout)
        running = asyncio.create_task(attempt.run_in(scope, work))
        try:
            await self._await_function(scope, running, timeout_ms)
        except asyncio.CancelledError:
            await self._cancel_try(scope, running)
            raise
        if running.done():
            return running.result()

        if self.step.undo is None:
            running.cancel()
        else:
            _let_finish(running)
        attempt.end_aborted(attempt.replay.abandon_try(scope))
        raise TimedOut(f"step {self.step.name!r} took longer than {(timeout_ms or 0) / 1000:g} seconds")

    async def _await_function(self, scope: Scope, running: asyncio.Task[Any], timeout_ms: int | None) -> None:
        """Waits until the function has returned or the step has timed out."""
        attempt = self.attempt
        if timeout_ms is None:
            await asyncio.wait([running])
            return

        scope.timeout_at = attempt.replay.now() + timeout_ms
        while not running.done() and (left_ms := scope.timeout_at - attempt.replay.now()) > 0:
            # The server's clock decides, and is read again whenever a kept task continues.
            endings: list[asyncio.Future[Any]] = [running, attempt.keeping.thawed]
            await asyncio.wait(endings, timeout=left_ms / 1000, return_when=asyncio.FIRST_COMPLETED)
            await attempt.keeping.until_thawed()

    async def _cancel_try(self, scope: Scope, running: asyncio.Task[Any]) -> None:
        """Interrupts the step's function, unless a request of the function could then land after the undo."""
        attempt = self.attempt
        # The operations inside the step must see the handler's own cancellation, so that they are withdrawn.
        has_operations_to_withdraw = not attempt.has_ended and bool(scope.open_children)
        if self.step.undo is None or attempt.stop.reason == "parked" or has_operations_to_withdraw:
            running.cancel()
            return

        _let_finish(running)
        if attempt.has_ended:
            # The handler's `finally` blocks could close a connection that the step still uses.
            await asyncio.wait([running])
        else:
            attempt.replay.abandon_try(scope)

    async def _watch_work(self, scope: Scope, generation: int) -> Any:
        """Runs the step's function, and notes if the function ends while a request may still be on its way."""
        attempt = self.attempt
        try:
            return await self.work()
        except asyncio.CancelledError:
            is_application_code = self.is_from_application or scope.operation.kind == "branch"
            if is_application_code and attempt.stop.reason != "parked" and not scope.was_interrupted_safely:
                attempt.stop_reports.note_interruption()
            raise
        except Exception:
            # A handler that has stopped waiting for the step may have closed the step's connection.
            if self.step.undo is not None and scope.generation != generation:
                attempt.stop_reports.note_interruption()
            raise

    def _delay_ms(self, error: Exception, failures: int) -> int | None:
        """Returns the delay before the next try, or None if the step is not tried again."""
        if isinstance(error, RetryLater):
            return error.after_ms
        if isinstance(error, Fatal) or failures >= (self.step.retries or 0):
            return None
        if isinstance(error, Retry):
            return error.after_ms
        first_delay_ms = milliseconds(self.step.backoff)
        return min(first_delay_ms << min(failures, 30), max(first_delay_ms, _BACKOFF_MS_MAX))

    async def _retry_or_raise(self, scope: Scope, error: Exception) -> None:
        attempt = self.attempt
        replay = self.attempt.replay
        failures = scope.state.get("failures", 0)
        delay_ms = self._delay_ms(error, failures)
        if delay_ms is None:
            await self._settle(scope)
            state: RecordState = {"thrown": store_error(error)}
            if self.step.retries is not None and not isinstance(error, Fatal):
                state["exhausted"] = True
            replay.record_failure(scope, error, {"error": describe_error(error), "state": state})
            raise error

        attempt.end_aborted(replay.abandon_try(scope))
        going_on.before_next_try(attempt, replay.failures.prepare_retry(error, scope), error)
        attempt.raise_if_ended(scope)
        await await_earlier_try(attempt, scope)
        attempt.raise_if_ended(scope)

        # If the failed try streamed output, the stream's readers must discard that output. They do so only
        # when a new attempt of the task begins, so in that case the next try needs a new attempt.
        needs_new_attempt = replay.restart(scope)
        until = replay.now() + delay_ms
        if not isinstance(error, RetryLater):
            scope.state["failures"] = failures + 1
            needs_new_attempt |= replay.written.restart_before_next_try(scope, replay.unrepeatable_steps)

        state = {"until": until}
        if scope.race_operation:
            state["at"] = scope.race_operation.position(until).time
        replay.record(scope, {"status": "waiting", "error": describe_error(error), "state": state})
        await attempt.save(scope)
        if not (isinstance(error, RetryLater) and is_stalled(attempt)):
            await extend_deadline(attempt, delay_ms)
        await self._back_off(scope, until, needs_new_attempt)

    async def _back_off(self, scope: Scope, until: int, needs_new_attempt: bool) -> None:
        at = state_of(self.attempt.replay.records.get(scope.key)).get("at", until)
        if scope.race_operation:
            scope.race_operation.backoff = Backoff(at, until, scope.started_ms)
        await wait_until(
            self.attempt, scope, Wait(until=until, is_backoff=True, needs_new_attempt=needs_new_attempt)
        )
        if race_operation := scope.race_operation:
            await await_turn_for_timer(self.attempt, scope, at)
            race_operation.resume(self.attempt.replay.now(), has_waited=True)
            self.attempt.changed.notify()
        scope.tries += 1
        scope.is_recorded = False


def _let_finish(running: asyncio.Task[Any]) -> None:
    """Lets a step's function run on although nobody waits for its outcome."""
    timer = running.get_loop().call_later(_OUTLIVE_SECONDS, running.cancel)

    def discard_outcome(_: object) -> None:
        timer.cancel()
        # Otherwise asyncio logs the error as never retrieved.
        if not running.cancelled():
            running.exception()

    running.add_done_callback(discard_outcome)


async def await_same_cancellation(record: Record) -> None:
    """Waits for the handler to cancel the operation, if the handler did so in an earlier attempt.

    For example, the handler's own timeout may have cancelled a step. Waiting for the same timeout makes the
    replay take the same path. If no cancellation comes in time, the operation runs.
    """
    if record.get("status") == "withdrawn" and "cancelled_after" in (state := state_of(record)):
        await asyncio.sleep(state["cancelled_after"] + _TIMEOUT_MARGIN_SECONDS)


async def idempotency_key(attempt: Attempt) -> str:
    """Returns the step's idempotency key.

    The key is stored before it is returned, so the step gets the same key after a crash.
    """
    # A LangGraph node is not a step, and supplies its own key.
    if node := current_node.get(attempt):
        return node.idempotency_key()
    scope = attempt.scope()
    if not scope.parent:
        raise library_fatal("task.idempotency_key() can only be called inside a step")
    scope.has_taken_key = True
    return await _stored_key(attempt, scope)


def derive_key(attempt: Attempt, *names: str) -> str:
    """Returns a UUID that stays the same even if the server loses the task's records."""
    hashed = hashlib.sha256(repr([attempt.key_seed, *names]).encode()).digest()
    return str(uuid.UUID(bytes=hashed[:16], version=4))


async def _stored_key(attempt: Attempt, scope: Scope) -> str:
    if "idempotency_key" not in scope.state:
        # If the records are lost, an unordered step may get the record key of another.
        arguments = scope.operation.digest if scope.matcher and scope.matcher.is_unordered else None
        scope.state["idempotency_key"] = derive_key(attempt, scope.key, arguments or "")
        attempt.replay.record(scope, {"status": "running"})
    await attempt.flush()
    attempt.raise_if_ended(scope)
    return scope.state["idempotency_key"]


pin_class_paths(__name__, "muster_agents._steps")
