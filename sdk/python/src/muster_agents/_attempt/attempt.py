"""Runs one attempt at a task, and sends the attempt's output and step records to the server.

An attempt is one run of the task's handler. It lasts while this worker has the task's *claim*, the exclusive
right to run the task. `Attempt` holds the state that the handler's operations share, and does the I/O.
_replay/replay.py makes the decisions, and has an example.

The handler and each of its operations, such as a step, have their own `Scope`. When an operation ends, it
*commits*: the server stores the operation's record, and makes the output so far permanent. The record
includes an `order` number, so that a replay can end the operations in the same order.

If the handler has to wait for long, the task is *parked*. The worker drops the task, and a later attempt
replays the handler from the records.
"""

import asyncio
import logging
import threading
import time
from collections import defaultdict, deque
from collections.abc import (
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar, cast

from .._old_records.checkpoint import records_with_checkpoint
from .._replay.event_queues import EventQueues
from .._replay.foreign_records import foreign_record_error
from .._replay.frames import Action, Assignment, Claim, FrameFields, Seen, WarningCode
from .._replay.records import Record, RecordChanges, Records, is_finished, state_of
from .._replay.replay import Replay
from .._replay.scope import Operation, Scope, Wait
from .._replay.testimony import note_acknowledgement, note_request
from .._rest.api import path_of
from .._shared import stops
from .._shared.amounts import micros_of
from .._shared.documents import TaskView, UsageReport, UsageResponse
from .._shared.encoding import checked_name
from .._shared.errors import MusterError, ReplayDiverged, error_for_system_exit, library_fatal
from .._shared.notifier import Notifier
from .._shared.parts import Part, WorkerPart
from . import going_on
from .children import ChildCreator
from .graph_nodes import current_node
from .keeping import Keeping
from .outcomes import Outcomes
from .start_order import FixedStartWindow, is_started_by_as_completed
from .stop_reports import StopReports
from .stopping import CLAIM_ENDED_CODES, StopReason, StopState, to_stop_reason
from .transport import Transport, server_clock, with_step_name

if TYPE_CHECKING:
    from typing_extensions import Unpack

T = TypeVar("T")

log = logging.getLogger("muster_agents")

# When an attempt ends, the handler is cancelled. After this delay, its waiting operations are woken, and they
# raise too. The delay lets the cancellation reach the branches of a task group first. Otherwise a branch
# could be interrupted twice.
_WAKE_AFTER_END_SECONDS = 0.005
# The longest time for which an error is delayed while the steps of other branches finish.
_OTHER_BRANCHES_SECONDS = 10
# In a replay, a step's arguments may match no record. One possible cause is that steps with the same name
# began in a different order than before. To find out, the step waits this long for the other steps with its
# name to begin. After `_MATCH_WAITS_MAX` such waits have timed out, the attempt stops waiting.
_MATCH_WAIT_SECONDS = 1
_MATCH_WAITS_MAX = 2
# A step that has run for this long is recorded before it ends, so that people can see it.
_LONG_STEP_MS = 2_000
# A handler that has had nothing to send for this long may hang.
_NO_PROGRESS_SECONDS = 3_600
# The server checks the budgets (spending limits) when a worker claims a task. So a step that begins within
# this time after the claim skips its own check, unless an operation of the task has already ended.
_CLAIM_BUDGET_CHECK_SECONDS = 0.02
# The server stores no more warnings with one code.
_WARNINGS_PER_CODE_MAX = 3


class ExecutionContext(NamedTuple):
    """Identifies the scope (the handler or one of its operations) in which the current code runs.

    A step can run several times within one attempt, and each run is called a *try*. `generation` identifies
    the current code's try. `owner` is the asyncio task that began the try.
    """

    attempt: "Attempt"
    scope: Scope
    generation: int
    owner: object


current_context: ContextVar[ExecutionContext | None] = ContextVar("muster_place", default=None)


class Attempt:
    # Whether the attempt only checks that a replay works, and so must not change anything on the server.
    is_check = False

    def __init__(self, transport: Transport, claim: Assignment) -> None:
        self.transport = transport
        self.api = transport.api
        self.negotiator = transport.negotiator
        self.loop = asyncio.get_running_loop()
        self.task: TaskView = claim["task"]
        self.number: int = claim["attempt"]
        self.conversation: str | None = claim.get("conversation")
        self.claim: Claim = {"task_id": self.task["id"], "attempt": self.number}
        self.has_earlier_output = claim["last_seq"] > 0
        self.seen: Seen = {}
        self.key_seed = claim["key_seed"]

        clock = server_clock(self.task, transport.clock_lead_ms)
        self.replay = Replay(Records([], {}), self.number, clock, _ids_of_work(self.task))
        self.outcomes = Outcomes(self)
        self.children = ChildCreator(self)
        self.event_queues = EventQueues()
        self.question_ids: set[str | None] = set()
        # For each question name, the numeric suffix of its newest id.
        self.last_suffixes: dict[str, int] = {}
        self.message_ids: set[str | None] = set()
        # Whether the handler has run an AI agent that reads steering messages.
        self.has_steered_agent = False
        # Whether the handler has passed a function that checks those messages.
        self.has_steering_check = False
        # Whether the task's end user was chosen by another owner's agent that `takes_work_from` does not list.
        self.has_untrusted_user: bool = claim.get("has_untrusted_user", False)
        # The meters to which the application has added with `task.use`, once for each call.
        self.own_reports: list[str] = []
        # What an adapter does after each such call.
        self.after_own_report: Callable[[Attempt], Awaitable[object]] | None = None
        # The values that this turn of a conversation saves for later turns, by name.
        self.states: dict[str, Any] = {}

        # Whether the server's last response to a usage report said that a budget is spent.
        self.is_budget_spent = False
        # The total that the task has charged so far, including charges that are not yet sent to the server.
        self.charged_micros = micros_of(self.task["charged"]) if "charged" in self.task else 0
        # The child task calls that are copying their child's output into this task's stream.
        self.relaying: set[Scope] = set()
        # If this task is a retry, it starts with records that were copied from the original task. This is the
        # highest `order` (position among the ended operations) in those records.
        self.last_inherited_order = 0
        # Set if the handler was interrupted so that the task can be parked for this long.
        self.sleep_ms: int | None = None

        # Wakes the supervisor, writers and message listeners. Operations are woken individually, by `wake`.
        self.changed = Notifier()
        self.sent_at = time.monotonic()
        # Unlike `sent_at`, this ignores the requests that only renew the claim.
        self._progress_at = self.sent_at
        self.stop = StopState(self.loop)
        self.stop_reports = StopReports(self)
        self.keeping = Keeping(self)
        # Whether the server has ended the claim.
        self.is_lost = False
        self.has_moved: bool = claim.get("moved", False)
        # The registered handler. The adapters need it to tell which objects outlive an attempt.
        self.handler: object = None
        self.middleware: Sequence[Callable[..., Awaitable[Any]]] = ()
        # The steps whose functions are running. The set omits steps that were started from a thread without a
        # `current_context`.
        self.running_steps: set[ExecutionContext] = set()
        # Whether the handler has raised an error. After that, its parallel code must not begin new
        # operations.
        self.is_failing = False
        # An error that fails the task even if the handler catches it.
        self.fatal_error: Exception | None = None
        # The functions that a test runs instead of the real ones, by step name.
        self.step_mocks: Mapping[str, Callable[..., Any]] = {}
        # The number of the last commit that stored a caught failure. No operation may act before it is stored.
        self.failure_commit = 0

        self.has_budget: bool = claim.get("check_budget", False)
        self._budget_checked_until = (
            time.monotonic() + _CLAIM_BUDGET_CHECK_SECONDS if claim.get("has_room") else 0
        )
        self._first_records = claim.get("records")
        self._checkpoint = claim.get("checkpoint")
        self._is_replay = self.number > 1 or bool(claim.get("records"))
        self._thread_id = threading.get_ident()
        self._written = Notifier()
        self._warned_subjects: defaultdict[str, set[str | None]] = defaultdict(set)
        self._is_rejected = False
        self.fixed_start_window = FixedStartWindow(self.loop, self._wake_next_to_leave)

        self._match_waits = 0
        self._wakers: dict[Scope, asyncio.Future[None]] = {}
        # The operations that are waiting for the server to store their records. Each entry is (commit number,
        # operation), oldest first.
        self._committing: deque[tuple[int, Scope]] = deque()
        # The operations that may not commit yet. The dict is an ordered set.
        self._blocked: dict[Scope, None] = {}
        # The operations whose errors are delayed until the steps of other branches finish.
        self._failing: set[Scope] = set()
        self._background: set[asyncio.Task[None]] = set()

    @property
    def has_ended(self) -> bool:
        return self.stop.ended.is_set()

    @property
    def checks_budget(self) -> bool:
        """Whether a step must ask the server about the budgets before it begins."""
        is_recently_checked = (
            self.replay.records.last_order == 0 and time.monotonic() < self._budget_checked_until
        )
        return (self.has_budget and not is_recently_checked) or self.is_budget_spent

    @property
    def has_blocked_commits(self) -> bool:
        """Whether an operation waits for another branch to commit its output."""
        return bool(self._blocked)

    @property
    def is_for_own_agent(self) -> bool:
        return self.task["client_agent_id"] == self.task["provider_agent_id"]

    async def load(self) -> None:
        """Loads the task's step records. The claim includes only the first page, so the rest are fetched."""
        first_page = self._first_records
        checkpoint = self._checkpoint
        self._first_records = None
        self._checkpoint = None
        if not first_page and not checkpoint:
            return

        stored = await self.outcomes.read_records(first_page) if first_page else []
        for record in stored:
            if error := foreign_record_error(state_of(record)):
                return self.fail_with(error)

        if checkpoint:
            records = records_with_checkpoint(stored, checkpoint["state"], self.number, self.replay.now())
        else:
            records = Records(stored, {})
        self.replay = Replay(records, self.number, self.replay.now, self.replay.task_ids)
        self.event_queues.restore(self.replay.records)
        for record in self.replay.records.all():
            self.question_ids |= {record.get("question"), *state_of(record).get("former_ids", ())}
            self.message_ids.add(state_of(record).get("message"))
            # If this task is a retry, some records were copied from the original task. Their attempt number
            # is 0.
            if not record.get("attempt"):
                self.last_inherited_order = max(self.last_inherited_order, record.get("order") or 0)

    def is_own_thread(self) -> bool:
        return threading.get_ident() == self._thread_id

    def spawn(self, work: Coroutine[Any, Any, None]) -> None:
        """Runs a coroutine in the background. `close` cancels it."""
        task = self.loop.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)

    def close(self) -> None:
        for task in self._background:
            task.cancel()

    def end(self, reason: StopReason | None, *, is_lost: bool = False) -> None:
        """Cancels the handler. Unless the claim is lost, the task is released. Any thread may call this."""
        self.stop.mark_ended(reason)
        if not self.is_own_thread():
            # The loop is closed if the thread has outlived its worker.
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(lambda: self.end(reason, is_lost=is_lost))
            return

        self.stop.interrupt()
        self.is_lost |= is_lost
        if self._wakers:
            self.loop.call_later(_WAKE_AFTER_END_SECONDS, self.wake, *self._wakers)
        self.changed.notify()

    def park_for(self, ms: int) -> None:
        """Interrupts the handler and parks the task for this long.

        The task is not woken earlier, even if one of its open operations ends.
        """
        self.sleep_ms = ms
        self.end("parked")

    def fail_with(self, error: Exception) -> None:
        self.fatal_error = self.fatal_error or error
        self.end("lost")

    def stop_from_any_thread(self, error: Exception) -> None:
        """Like `fail_with`. The attempt counts as ended at once, so that the calling thread gets no further."""
        self.fatal_error = self.fatal_error or error
        self.stop.mark_ended("lost")
        self.loop.call_soon_threadsafe(self.fail_with, error)

    def warn(self, code: WarningCode, subject: str | None = None) -> None:
        """Stores a warning with the task. Any thread may call this."""
        if not self.is_own_thread():
            # The loop is closed if the thread has outlived its worker.
            with suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self.warn, code, subject)
            return

        subjects = self._warned_subjects[code]
        if subject not in subjects and len(subjects) < _WARNINGS_PER_CODE_MAX and not self.is_check:
            subjects.add(subject)
            log.warning("task %s has the warning %s. `muster task show` explains it.", self.task["id"], code)
            self.replay.outbox.add_warning({"code": code, "subject": subject})
            self.send_outbox()

    def raise_if_ended(self, scope: Scope | None = None) -> None:
        if self.has_ended:
            raise self.stop.interruption()
        if scope and scope.is_aborted:
            raise asyncio.CancelledError

    def own_context(self) -> ExecutionContext | None:
        """Returns the caller's context. The context of another attempt counts as none (see attempt_vars.py)."""
        context = current_context.get()
        return context if context and context.attempt is self else None

    def current_step(self) -> Scope | None:
        """Returns the step or the branch of a race in which the caller runs."""
        context = self.own_context()
        return context.scope if context and context.scope.parent else None

    def _is_in_branch(self) -> bool:
        """Returns whether the caller runs in another asyncio task than the one that began the current scope."""
        context = self.own_context()
        return not (context and context.owner is asyncio.current_task())

    def scope(self) -> Scope:
        """Returns the scope that the caller runs in."""
        own_context = self.own_context()
        self.raise_if_ended()
        # The caller belongs to a try that was abandoned, for example after a timeout.
        if own_context and own_context.generation != own_context.scope.generation:
            raise asyncio.CancelledError
        if current_node.get(self):
            raise library_fatal(
                "a graph node can only write output, and cannot call other task operations. Replace task.step() "
                "with LangGraph's @task, and task.ask() with interrupt()"
            )
        return self.replay.nearest_open(own_context.scope if own_context else None)

    async def run_in(self, scope: Scope, work: Callable[[], Awaitable[T]]) -> T:
        """Runs the handler, or one try of a step's function."""
        self.fixed_start_window.open()
        context = ExecutionContext(self, scope, scope.generation, asyncio.current_task())
        if scope.parent and self.own_context():
            self.running_steps.add(context)

        token = current_context.set(context)
        step = scope if scope.parent else None
        self.stop.enter(step)
        try:
            return await work()
        except SystemExit as error:
            raise error_for_system_exit(error) from error
        finally:
            self.stop.leave(step)
            self.running_steps.discard(context)
            # `reset` fails if the garbage collector closes this coroutine, because that happens in another
            # context.
            with suppress(ValueError):
                current_context.reset(token)

    @asynccontextmanager
    async def operation(
        self, operation: Operation, within: Scope | None = None
    ) -> AsyncIterator[tuple[Scope, Record]]:
        """Opens a scope for an operation, and yields the scope together with its record, which may be empty."""
        replay = self.replay
        await self.keeping.until_thawed()
        parent = within or self.scope()
        checked_name(operation.name)
        if self.is_failing and parent is replay.root:
            raise asyncio.CancelledError

        # An operation is said to have a "fixed start" if it begins at the same position in every replay. That
        # is the case if it begins right after another operation began or ended. An effect (a charge or a
        # message) is also assumed to have a fixed start, unless it runs in a parallel branch.
        has_fixed_start = self.fixed_start_window.is_open and not is_started_by_as_completed()
        is_in_branch = self._is_in_branch()
        scope = replay.enter(parent, operation, has_fixed_start or (operation.is_effect and not is_in_branch))
        scope.is_in_branch = is_in_branch
        self.fixed_start_window.open()
        self.changed.notify()

        has_ended_before = True
        try:
            has_key = replay.assign_key(scope, has_waited=False)
            # Branches that start together must all be registered before one of them writes output or ends.
            await asyncio.sleep(0)
            if not has_key:
                await self._assign_key_later(scope, has_fixed_start)
            self.raise_if_ended(scope)
            await going_on.before_operation(self, scope)
            if scope.is_restored:
                await going_on.check_rerun(self, scope, replay.records.get(scope.key))
            elif operation.kind not in ("", "branch"):
                await going_on.check_new_operation(self, scope, scope.key, operation.kind, operation.label)
            if operation.kind in ("question", "approval"):
                # A question that other code has withdrawn is asked anew.
                parent.has_new_operation |= replay.records.get(scope.key).get("status") == "withdrawn"
                await going_on.before_question(self, scope)
            elif is_finished(record := replay.records.get(scope.key)):
                replay.written.check_seen(scope, record)
            if not is_finished(replay.records.get(scope.key)):
                await going_on.restart_outdated_stream(self, scope)
            has_ended_before = scope.order is not None
            yield scope, replay.records.get(scope.key)
            await self.until(scope, lambda: replay.may_leave(scope))
        except asyncio.CancelledError:
            parent.was_interrupted_safely = True
            raise
        except Exception as error:
            if isinstance(error, ReplayDiverged):
                error.step = error.step or operation.label or None
                self.fail_with(error)
            elif not has_ended_before:
                await self._await_other_branches(scope)
            await self.until(scope, lambda: replay.may_leave(scope))
            raise
        finally:
            replay.leave(scope)
            self._wake_others()

    def end_aborted(self, scopes: Iterable[Scope]) -> None:
        """Ends operations that have lost a race or whose try is over."""
        for scope in scopes:
            # The aborted operation may have taken an event from a queue. Put the event back now, instead of
            # when the operation wakes up. The reason is that, in a race, the server must store this change
            # together with the winner's result.
            if scope.operation.kind == "event":
                self.wake(*self.event_queues.withdraw(scope, self.replay.records))
            self.wake(scope)
        self._wake_others()

    async def until(self, scope: Scope, condition: Callable[[], object]) -> None:
        """Waits until the condition holds. The condition is checked again whenever `wake` is called for the scope."""
        self.raise_if_ended(scope)
        while self.keeping.is_frozen or not condition():
            self._wakers[scope] = self.loop.create_future()
            await self._wakers[scope]
            self.raise_if_ended(scope)

    def waiting_tasks(self) -> set[object]:
        """Returns the asyncio tasks that run the handler or a step, or that are waiting in an operation."""
        tasks = {self.stop.handler, *(context.owner for context in self.running_steps)}
        for waker in self._wakers.values():
            for callback, _ in getattr(waker, "_callbacks", None) or ():
                tasks.add(getattr(callback, "__self__", None))
        return tasks

    def wake(self, *scopes: Scope) -> None:
        for scope in scopes:
            if (waker := self._wakers.pop(scope, None)) and not waker.done():
                waker.set_result(None)

    def wake_all(self) -> None:
        self.wake(*self._wakers)
        self.changed.notify()

    async def wait(self, scope: Scope, wait: Wait, condition: Callable[[], object]) -> None:
        """Like `until`, but the task may be parked during the wait."""
        if not condition():
            self.replay.set_wait(scope, wait)
            if race_operation := scope.race_operation:
                # A replay asks the server again to create each child task. The response may say that the
                # child already exists and has ended. So while such a request is in flight, the wait for the
                # child may already be over.
                is_call = self._is_replay and race_operation.kind == "call"
                race_operation.may_be_over = lambda: condition() or (is_call and self.children.is_sending)
            self.changed.notify()
            await self.until(scope, condition)
            if race_operation:
                race_operation.may_be_over = None
            self.replay.set_wait(scope, None)
            self.changed.notify()

    async def write(self, part: WorkerPart) -> None:
        if node := current_node.get(self):
            return node.write(part)
        outbox = self.replay.outbox
        scope = self.scope()
        await going_on.before_write(self, scope)
        self.replay.write(scope, part)
        self.replay.written.note_write(scope, part)
        self.send_outbox()
        if outbox.is_full:
            await self.changed.until(lambda: self.has_ended or not outbox.is_full)
            self.raise_if_ended()
        # Yield to the event loop. Otherwise a handler that only writes would keep the output from being sent.
        await asyncio.sleep(0)

    async def commit(self, scope: Scope, write: Callable[[], list[str]]) -> None:
        """Calls `write` to change step records, and waits until the server has stored them.

        The records are sent with a `step` part, which is a marker in the task's output stream. The marker
        makes the output before it permanent. `write` returns the keys of the records that it changed.
        """
        replay = self.replay
        if not replay.may_commit(scope):
            # Another branch has unfinished output, so this operation must wait for that branch to commit. But
            # that branch may in turn be waiting for this operation, because a replay makes operations end in
            # their recorded order. To avoid a deadlock, remove this operation from the order.
            replay.set_order(scope, None)
            self._wake_next_to_leave()

        while not replay.may_commit(scope):
            self._blocked[scope] = None
            await self.until(scope, lambda: scope not in self._blocked)
        self.raise_if_ended(scope)
        number = replay.commit(scope, write())
        self._wake_blocked()
        await self.wait_until_stored(scope, number)

    async def begin(self, scope: Scope, changes: RecordChanges, part: Part | None = None) -> None:
        """Commits that an operation has begun to wait."""
        if part:
            scope.buffered_parts.append(part)
        await self.commit(scope, lambda: [self.replay.record(scope, {**changes, "status": "waiting"})["key"]])

    async def resume_waiting(self, scope: Scope, record: Record, part: Part) -> None:
        """Continues a wait that an earlier attempt began with this part. A restarted stream lacks the part."""
        # A record that was converted from a checkpoint has never had `marks`.
        if "marks" in record or self.replay.records.format_of(scope.key) == 0:
            scope.permanent_parts.append(part)
        else:
            await self.begin(scope, {}, part)

    async def finish(self, scope: Scope, changes: RecordChanges, part: Part | None = None) -> None:
        """Commits an operation's end."""
        if part:
            scope.buffered_parts.append(part)
        await self.commit(scope, lambda: [self.replay.finish(scope, changes)["key"]])

    async def replay_output(self, scope: Scope, record: Record) -> None:
        """Writes the recorded output of an operation that has already finished.

        Output that is already in the task's stream is not written again.
        """
        if state_of(record).get("output_omitted") and "marks" not in record:
            self.fail_with(stops.output_not_replayed(record["name"]))
            self.raise_if_ended()
        if self.replay.restore_output(scope, record):
            await self.commit(scope, lambda: [scope.key])
        self.send_outbox()

    async def save(self, scope: Scope, charged: str | None = None) -> None:
        """Stores the pending records without making any output permanent."""
        self._wake_blocked()
        await self.wait_until_stored(scope, self.replay.save(charged))

    def report_progress(self) -> None:
        """Sends log lines and the records of long steps, so that people can follow the task while a step runs."""
        replay = self.replay
        if self.has_ended:
            return
        for scope in replay.working:
            is_unseen = scope.operation.kind == "step" and scope.key and not scope.is_recorded
            if is_unseen and not scope.is_held and scope.started_ms + _LONG_STEP_MS < replay.now():
                replay.record(scope, {"status": "running"})
        if replay.records.has_pending or not replay.logs.is_empty:
            replay.save()
        self.send_outbox()

    def warn_if_hung(self) -> None:
        """Reports a handler that may hang. Renewals keep its claim alive, so the server cannot notice that."""
        if self.has_ended or self.replay.is_waiting:
            self._progress_at = time.monotonic()
        elif self._progress_at + _NO_PROGRESS_SECONDS < time.monotonic():
            self.warn("no_progress")

    async def send(self, action: Action, **fields: "Unpack[FrameFields]") -> None:
        await self.keeping.until_thawed()
        if self.is_lost:
            return
        self.sent_at = time.monotonic()
        if fields:
            self._progress_at = self.sent_at
        note_request(self.seen, fields)
        with self.end_if_claim_lost():
            await self.transport.send(action, {**self.claim, **fields})
            note_acknowledgement(self.seen, fields)

    async def testify(self) -> None:
        """Tells the server which data this attempt knows to be stored (`seen`).

        The server can then check that a database failover has lost none of that data.
        """
        with suppress(MusterError):
            await self.send("renew", seen=self.seen)

    async def report_usage(self, report: UsageReport) -> UsageResponse:
        await self.keeping.until_thawed()
        path = f"{path_of('tasks', self.task['id'])}/usage"
        return cast(UsageResponse, await self.api.request("POST", path, report))

    @contextmanager
    def end_if_claim_lost(self) -> Iterator[None]:
        """Ends the attempt if the request inside the block shows that the claim is lost."""
        try:
            yield
        except MusterError as error:
            if error.code not in CLAIM_ENDED_CODES:
                raise
            self.end(to_stop_reason(error.details.get("status")), is_lost=True)

    def send_outbox(self) -> None:
        self._written.notify()

    async def send_chunks(self) -> None:
        outbox = self.replay.outbox
        while True:
            await self._written.until(lambda: outbox.backlog)
            await self.keeping.until_thawed()
            was_full = outbox.is_full
            action, fields = outbox.take()
            try:
                await self.send(action, **fields)
            except MusterError as error:
                self._is_rejected = True
                return self.fail_with(with_step_name(error, outbox.records_in_flight))

            outbox.acknowledge()
            while self._committing and self._committing[0][0] <= outbox.stored_commits:
                self.wake(self._committing.popleft()[1])

            if was_full or self.has_ended or "records" in fields:
                self.changed.notify()
            # No commit is waiting, so pause to let small writes merge into one chunk.
            elif outbox.backlog <= 1 and outbox.stored_commits == outbox.added_commits:
                await self.changed.wait(self.transport.chunk_interval())

    async def flush(self) -> None:
        """Waits until the server has stored all output, records and log lines, or has rejected some."""
        replay = self.replay
        # Code that does not match must change nothing for the code that a rollback brings back.
        if self.fatal_error and stops.is_mismatch(self.fatal_error):
            replay.records.take_pending()
        while replay.records.has_pending or not replay.logs.is_empty:
            replay.save()
        self.send_outbox()
        self.changed.notify()
        await self.changed.until(lambda: self.is_lost or self._is_rejected or not replay.outbox.backlog)

    async def store_records(self) -> None:
        """Waits until the server has all records, or the attempt has ended."""
        outbox = self.replay.outbox
        number = self.replay.save() if self.replay.records.has_pending else outbox.added_commits
        self.send_outbox()
        self.changed.notify()
        await self.changed.until(lambda: self.has_ended or outbox.stored_commits >= number)

    async def wait_until_stored(self, scope: Scope, number: int) -> None:
        self._committing.append((number, scope))
        self.send_outbox()
        self.changed.notify()
        await self.until(scope, lambda: self.replay.outbox.stored_commits >= number)

    async def _assign_key_later(self, scope: Scope, has_fixed_start: bool) -> None:
        """Matches a step to a record after giving other steps with the same name time to begin."""
        await self.fixed_start_window.wait_closed()
        matcher = scope.matcher
        may_be_reordered = not has_fixed_start and scope.is_in_branch
        if matcher and may_be_reordered and not matcher.is_decided and self._match_waits < _MATCH_WAITS_MAX:
            self._match_waits += 1
            await self.changed.until(lambda: matcher.is_decided, _MATCH_WAIT_SECONDS)
            if matcher.is_decided:
                self._match_waits -= 1
        self.replay.assign_key(scope, has_waited=True)

    async def _await_other_branches(self, failing: Scope) -> None:
        """Delays an error until the running steps of other branches have finished.

        Otherwise a task group would cancel those branches as soon as it saw the error, and their steps would
        have to run again when the failed code is retried.
        """
        replay = self.replay
        has_order = failing.order is not None
        if replay.working <= {failing}:
            return

        def are_done() -> bool:
            # Do not wait for competing branches of the same race. The race cancels them anyway, and they may
            # be waiting for the failing operation.
            competitors = set(failing.race_operation.competitors()) if failing.race_operation else set()
            others = (scope.race_operation for scope in replay.working - self._failing)
            return all(other and (other.is_blocked or other in competitors) for other in others)

        self._failing.add(failing)
        replay.set_order(failing, None)
        self._wake_others()
        try:
            await self.changed.until(are_done, _OTHER_BRANCHES_SECONDS)
            # Yield, so that all operations that wait here see `are_done` before any of them continues.
            await asyncio.sleep(0)
        finally:
            self._failing.discard(failing)

        self.raise_if_ended(failing)
        if has_order:
            replay.end_later(failing)

    def _wake_others(self) -> None:
        """Wakes the waiting operations that may now be able to continue.

        A replay makes operations end in their recorded order. Call this method after an operation has ended,
        or has been removed from that order. The next operation in the order is not woken here, but later,
        when `fixed_start_window` closes.
        """
        self.fixed_start_window.open()
        self._wake_blocked()
        # A call to a child task can copy the child's output into this task's stream, but only while the call
        # is the only open operation. That may just have become true, so wake the call.
        if len(self.relaying) == 1:
            self.wake(*self.relaying)
        self.changed.notify()

    def _wake_next_to_leave(self) -> None:
        if scope := self.replay.next_to_leave:
            self.wake(scope)

    def _wake_blocked(self) -> None:
        for scope in [scope for scope in self._blocked if not scope.is_open or self.replay.may_commit(scope)]:
            del self._blocked[scope]
            self.wake(scope)


def _ids_of_work(task: TaskView) -> list[str]:
    """Returns the task's id, followed by the ids of the tasks that it retries, newest first."""
    return [task["id"], *reversed(task.get("earlier_task_ids", []))]
