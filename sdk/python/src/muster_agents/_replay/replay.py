"""Matches operations to their records, and decides which output is sent, buffered or dropped. This module does no I/O.

The handler and its operations form a tree of *scopes*. Each operation has a *key* that identifies its record.
A *part* is one item of output. A `step` part is a marker that has no content.

To *commit* is to send records together with a `step` part. A commit makes all earlier output *permanent*,
which means that readers keep the output after a crash. Output after the last commit is called *unfinished*.
The first chunk of a new attempt discards the unfinished output.

Suppose that the worker of this handler crashes after writing "Done":

    write("Hi. ");  step("a", lambda: write("A"));  write("Done");  step("b", …)

    attempt 1   sends "Hi. ", "A", then a `step` part with the record of /step:a#1, then "Done".
    attempt 2   drops "Hi. ", gets the result of /step:a#1 without running it, sends "Done", and runs /step:b#1.

The first "Done" is unfinished, so readers discard it. The operation at which a scope's permanent output ends
is called the scope's *mark*, here /step:a#1. Until the scope reaches its mark, `is_replaying` is true, and
whatever the scope writes is dropped. If that differs from what readers have, the stream is *outdated*, and a
new attempt sends all output again.

Parallel steps buffer their output until they end. Their records store the *order* in which they ended, and
every replay ends them in the same order.

A record whose `attempt` is 0 was copied from an earlier task, which this task retries. A *race* (`task.race`)
runs several pieces of code, called *branches*, until one finishes. A *steering message* is a message that a user
sends to a task while the task is running.
"""

import heapq
import itertools
from collections.abc import Callable, Iterable, Sequence

from .._shared.errors import library_fatal
from .._shared.parts import Part
from .._shared.values import encode
from .failures import Failures
from .logs import LogBuffer
from .outbox import Outbox, append_part
from .race_order import RaceOperation, join_race
from .record_matching import RecordMatcher
from .recorded_path import RecordedPath
from .records import (
    ROOT_KEY,
    STARTED_PREFIX,
    Record,
    RecordChanges,
    Records,
    RecordState,
    is_finished,
    is_open,
    state_of,
)
from .scope import Operation, Scope, Wait
from .written_output import WrittenOutput

# A record omits its step's output if the output would make the record too large for one request.
_RECORD_BYTES_MAX = 7 * 1024 * 1024
_OUTPUT_BYTES_ALWAYS_KEPT = 256 * 1024


def _extend_parts(parts: list[Part], more: Iterable[Part]) -> list[Part]:
    for part in more:
        append_part(parts, part)
    return parts


class Replay:
    def __init__(
        self,
        records: Records,
        attempt: int,
        now: Callable[[], int],
        task_ids: Sequence[str] = ("",),
    ) -> None:
        """`task_ids` has the task's own id, followed by the ids of the tasks that it retries, newest first."""
        self.task_ids = task_ids
        self.now = now
        self.outbox = Outbox()
        self.logs = LogBuffer()
        self.records = records
        self.failures = Failures(self.records)
        self.written = WrittenOutput(self.records, task_ids)
        self.root = Scope(None, Operation(ROOT_KEY))
        self.root.is_replaying = ROOT_KEY in self.records.marks

        # The open operations that are running code. An operation is not in this set while it waits, or while
        # another operation is open inside it.
        self.working: set[Scope] = set()
        self._waiting: dict[Scope, Wait] = {}
        # A scope for each listener that waits for a steering message.
        self.listening: list[Scope] = []
        # The open operations that are inside races.
        self.scopes_in_races: dict[RaceOperation, Scope] = {}
        # The steps whose function is running, and must not run again merely because the task is parked.
        self.unrepeatable_steps: set[Scope] = set()
        self.attempt = attempt
        # A heap of the open operations, sorted by the order in which they must end. It has only the
        # operations whose order is known. An entry is stale if its scope's order has changed since.
        self._end_order_heap: list[tuple[int, int, Scope]] = []
        self._tie_breaker = itertools.count()
        self._reached_keys: set[str] = set()
        # A counter that increases whenever the replay reaches or leaves a recorded operation.
        self.progress = 0
        # The records that the server does not have yet. They are sent before the first new record.
        self._unsent_records = records.take_pending()

        # The scope that wrote the newest output in the stream since the last commit.
        self._writing_scope = self.root
        # Whether a step has failed since the last `step` part.
        self._has_failed = False
        # The failed operations that have unfinished output in the stream, which a new attempt would discard.
        self.partly_streamed: list[Scope] = []
        # The keys of the records whose output was sent after the last `step` part. The dict is an ordered set.
        self._unfinished_records: dict[str, None] = {}
        # Whether the handler itself has sent output after the last `step` part.
        self._has_root_written = False

        if self.written.is_outdated:
            self._restart_stream()

    # Operations

    def enter(self, parent: Scope, operation: Operation, has_fixed_start: bool = True) -> Scope:
        """Opens a scope for an operation.

        A step gets its key later, from `assign_key`. Any other operation gets its key at once.
        """
        scope = Scope(parent, operation)
        self._count_on_path(scope)
        scope.matcher = self._matcher_for(parent, operation)
        scope.position = scope.matcher.begin(has_fixed_start, operation.matching and operation.digest)
        scope.started_ms = self.now()
        scope.began = self.records.last_order
        self.working.discard(parent)
        parent.open_children.add(scope)
        self.working.add(scope)
        if operation.matching != "step":
            self.assign_key(scope, has_waited=False)
        return scope

    def assign_key(self, scope: Scope, has_waited: bool) -> bool:
        """Assigns the scope's record key.

        Returns False if the key cannot be chosen yet, because it depends on whether other steps with the same
        name begin soon.
        """
        matcher = scope.matcher
        operation = scope.operation
        parent = scope.parent
        if not matcher or not parent or scope.key:
            return True

        if operation.matching == "step" and operation.captured:
            scope.state["captured"] = dict(operation.captured)
            scope.key = matcher.key_of_closure(
                scope.position, operation.digest or "", operation.label, has_waited, operation.captured
            )
        elif operation.matching == "step":
            key_of = matcher.key_of_effect if operation.is_effect else matcher.key_of_step
            scope.key = key_of(scope.position, operation.digest or "", operation.label, has_waited)
        elif operation.matching == "sleep":
            scope.key = matcher.key_by_digest_or_position(scope.position, operation.digest or "")
        elif operation.variant:
            scope.key = matcher.key_of_variant(scope.position, operation.variant)
            scope.state["variant"] = operation.variant
        else:
            scope.key = matcher.key_by_position(scope.position)

        if not scope.key:
            return False

        self.written.note_operation(parent, scope)
        scope.is_replaying = scope.key in self.records.marks
        self.failures.record_start(scope)
        if record := self.reach(parent, scope.key):
            self._restore(scope, record)

        if scope.is_open:
            scope.race_operation = join_race(
                parent.race_operation, operation.kind or "call", scope.key, self.records, self.now()
            )

        if scope.race_operation:
            self.scopes_in_races[scope.race_operation] = scope
        return True

    def next_key(self, parent: Scope, name: str) -> str:
        """Returns a new key for something that is not a single operation, such as a loop over messages."""
        matcher = self._matcher_for(parent, Operation(name))
        return matcher.key_by_position(matcher.begin(has_fixed_start=True))

    def reach(self, parent: Scope, key: str) -> Record:
        """Returns a record that is directly inside `parent`, and remembers that the replay did not skip it."""
        self._reached_keys.add(key)
        path = self.recorded_path_of(parent)
        if record := self.records.get(key):
            path.reach(record)
            self.progress += 1
        return record

    def recorded_path_of(self, scope: Scope) -> RecordedPath:
        if not scope.recorded_path:
            scope.recorded_path = RecordedPath(scope.key, self.records)
        return scope.recorded_path

    def has_reached(self, key: str) -> bool:
        return key in self._reached_keys

    def nearest_open(self, scope: Scope | None) -> Scope:
        """Returns the scope if it is still open, and otherwise its nearest open ancestor.

        This is needed because background work that a step started may still run after the step has ended.
        """
        while scope and not scope.is_open:
            scope = scope.parent
        return scope or self.root

    def set_wait(self, scope: Scope, wait: Wait | None) -> None:
        if not scope.is_open:
            return
        scope.wait = wait
        if wait:
            self.working.discard(scope)
            self._waiting[scope] = wait
        else:
            self._waiting.pop(scope, None)
            self.working.add(scope)

    @property
    def is_waiting(self) -> bool:
        """Whether the handler has open operations and all of them are waiting."""
        return not self.working and bool(self._waiting)

    @property
    def waits(self) -> list[Wait]:
        return list(self._waiting.values())

    @property
    def scopes_awaiting_capacity(self) -> set[Scope]:
        return {
            outer for scope, wait in self._waiting.items() if wait.is_for_capacity for outer in scope.path
        }

    def set_order(self, scope: Scope, order: int | None) -> None:
        scope.order = order
        if order is not None:
            heapq.heappush(self._end_order_heap, (order, next(self._tie_breaker), scope))

    @property
    def next_to_leave(self) -> Scope | None:
        """The open operation that must end next.

        Operations end in the same order in every attempt, so that the operations after them begin in the same
        order.
        """
        while self._end_order_heap:
            order, _, scope = self._end_order_heap[0]
            if order == scope.order:
                return scope
            heapq.heappop(self._end_order_heap)
        return None

    def may_leave(self, scope: Scope) -> bool:
        return scope.order is None or scope is self.next_to_leave

    def leave(self, scope: Scope) -> None:
        parent = scope.parent
        if not parent or not scope.matcher or not scope.is_open:
            return

        parent.open_children.remove(scope)
        parent.last_order = scope.order or parent.last_order
        scope.order = None
        self.working.discard(scope)
        self._waiting.pop(scope, None)
        scope.matcher.end()
        self.progress += scope.is_restored
        if scope.is_new_failure:
            parent.has_permanent_text |= scope.has_permanent_text
            parent.new_failures.append(scope)

        if scope.race_operation:
            del self.scopes_in_races[scope.race_operation]
            scope.race_operation.leave(self.now())
        elif scope.stored_end is not None:
            for race_operation in self.scopes_in_races:
                race_operation.record_outside_wait_end(scope.stored_end, self.now())

        if parent.is_open:
            if not parent.open_children and not parent.wait:
                self.working.add(parent)
            _extend_parts(parent.permanent_parts, scope.permanent_parts)
            _extend_parts(parent.unfinished_parts, scope.unfinished_parts)

        scope.permanent_parts = []
        scope.unfinished_parts = []
        scope.buffered_parts = []
        self.failures.record_end(scope)
        self._writing_scope = self.nearest_open(self._writing_scope)

    def abort(self, scope: Scope) -> list[Scope]:
        """Closes an operation and everything inside it, and returns the closed scopes. Their records do not change."""
        inner = self.abandon_try(scope)
        scope.is_aborted = True
        self.leave(scope)
        return [*inner, scope]

    def abandon_try(self, scope: Scope) -> list[Scope]:
        """Abandons a try of a step, and returns the operations that were open in it."""
        scope.generation += 1
        self.unrepeatable_steps.discard(scope)
        return [aborted for inner in list(scope.open_children) for aborted in self.abort(inner)]

    def restart(self, scope: Scope) -> bool:
        """Resets a failed step for its next try. Returns whether the stream contains output of the failed try."""
        has_unfinished = bool(scope.unfinished_parts) or self.has_partial_output(scope)
        self._has_failed |= has_unfinished
        if has_unfinished:
            self.partly_streamed.append(scope)
        self._stop_writing(scope)
        scope.matchers_by_name.clear()
        scope.recorded_path = None
        scope.new_failures = []
        scope.permanent_parts = []
        scope.unfinished_parts = []
        scope.buffered_parts = []
        scope.is_replaying = scope.key in self.records.marks
        scope.has_dropped_output = False
        scope.written = None
        scope.has_permanent_text = False
        scope.has_new_operation = False
        scope.was_interrupted_safely = False
        scope.last_order = 0
        return has_unfinished

    # Output

    def may_send(self, scope: Scope) -> bool:
        """Returns whether a scope's output is sent at once, instead of being buffered until the scope ends."""
        return self._writing_scope is scope or all(
            len(outer.open_children) <= 1 and not outer.buffered_parts for outer in scope.path
        )

    def has_partial_output(self, scope: Scope) -> bool:
        """Returns whether the stream has unfinished output of an operation that has failed inside the scope."""
        return any(scope in failed.path for failed in self.partly_streamed)

    def write(self, scope: Scope, part: Part) -> None:
        self.failures.record_write(scope)
        if scope.is_replaying:
            scope.has_dropped_output = True
            if scope.parent:
                append_part(scope.permanent_parts, part)
        elif scope.open_children:
            raise library_fatal(
                "the handler wrote output outside a step while parallel branches were running. A replay "
                "cannot reproduce the order of that output, so move the write into a step"
            )
        elif self.may_send(scope):
            self._writing_scope = scope
            self.outbox.add(part)
            if scope.parent:
                append_part(scope.unfinished_parts, part)
            else:
                self._has_root_written = True
        else:
            append_part(scope.buffered_parts, part)

    def discard_partial_output(self, is_dropped_by_readers: bool) -> None:
        """Goes on after failed operations have left output in the stream, without replaying the handler.

        Under a new claim, readers drop all unfinished output, which may include valid output too.
        """
        open_scopes = {outer for scope in (*self.working, *self._waiting) for outer in scope.path}
        has_valid_output = (
            self._has_root_written
            or bool(self._unfinished_records)
            or any(scope.unfinished_parts for scope in open_scopes)
        )
        if has_valid_output or not is_dropped_by_readers:
            self.written.mark_outdated()
        self.partly_streamed = []
        self._has_failed = False

    def take_back_text(self, scope: Scope) -> None:
        """Leaves the permanent text of a failed operation out of its record, and so out of a restarted stream."""
        kept: list[Part] = [part for part in scope.permanent_parts if part["type"] != "text"]
        scope.has_permanent_text |= len(kept) < len(scope.permanent_parts)
        scope.permanent_parts = kept
        if scope.has_permanent_text:
            scope.state["has_invalid_text"] = True

    def restore_output(self, scope: Scope, record: Record) -> bool:
        """Restores a scope's output from its finished record. Returns whether that output still has to be committed."""
        output = record.get("output", [])
        # Work out how much of the recorded output is already in the stream. If the record has `marks`, all of
        # it is there. If the step failed, `final` is the number of parts that are there. But a retry starts
        # with an empty stream, so ignore `final` in a record that a retry copied (attempt 0).
        permanent_count = state_of(record).get("final", 0) if record["attempt"] else 0
        scope.permanent_parts = list(output) if "marks" in record else output[:permanent_count]
        if len(scope.permanent_parts) == len(output):
            return False
        if record["status"] == "completed":
            scope.buffered_parts = list(output)
            return True

        scope.is_replaying = False
        for part in output[permanent_count:]:
            self.write(scope, part)
        self._unfinished_records[record["key"]] = None
        return False

    def consume_message(self, scope: Scope, key: str, id: str, text: str, at: int | None = None) -> None:
        """Records that the handler consumed a steering message.

        This does not commit, because a listener can consume a message in the middle of other output.
        """
        output: list[Part] = [{"type": "message", "id": id, "text": text}]
        fields: RecordChanges = {"kind": "message", "name": "", "status": "completed", "ended_ms": self.now()}
        state: RecordState = {"message": id} if at is None else {"message": id, "at": at}
        self.send_message_part(
            self.put(scope, key, {**fields, "output": output, "result": text, "state": state})
        )

    def send_message_part(self, record: Record) -> None:
        """Sends the part for a steering message, unless the stream already has it."""
        if "marks" not in record and record["key"] not in self._unfinished_records:
            for part in record.get("output", []):
                self.outbox.add(part)
                self._unfinished_records[record["key"]] = None

    # Records

    def record(self, scope: Scope, changes: RecordChanges) -> Record:
        """Changes a scope's record, which is sent with the next commit."""
        operation = scope.operation
        matching_flags: RecordState = {}
        if scope.matcher and operation.matching == "step":
            matching_flags = scope.matcher.state(operation.digest or "")

        identity: RecordChanges = {
            "kind": operation.kind,
            "name": operation.label,
            "digest": operation.digest,
            "tries": scope.tries,
        }
        times: RecordChanges = {
            "started_ms": scope.started_ms,
            "began": scope.began,
            "ended_ms": None,
            "order": None,
        }

        state: RecordState = {**scope.state, **matching_flags, **state_of(changes)}
        scope.is_recorded = True
        fields: RecordChanges = {
            **identity,
            **times,
            "output": None,
            "result": None,
            **changes,
            "state": state or None,
        }
        return self.put(scope.parent or self.root, scope.key, fields)

    def put(self, parent: Scope, key: str, changes: RecordChanges) -> Record:
        """Creates or changes the record `key`. The record is a direct child of the scope `parent`.

        If the enclosing steps have no records yet, they are recorded too. A replay could not find the inner
        record without them.
        """
        if parent.parent and not parent.is_recorded:
            self.record(parent, {"status": "running"})

        times: RecordChanges = {}
        if not self.records.get(key):
            times = {"tries": 1, "started_ms": self.now(), "began": self.records.last_order}
        return self.records.put(key, {**times, "attempt": self.attempt, **changes}, parent.key)

    def end_fields(self) -> RecordChanges:
        """Assigns the next end order, and returns the record fields of an operation that ends now."""
        self.records.last_order += 1
        return {"ended_ms": self.now(), "order": self.records.last_order}

    def finish(self, scope: Scope, changes: RecordChanges) -> Record:
        """Records the end of an operation.

        The record includes the operation's output, so that a retry of the task can send that output again.
        """
        parts = _extend_parts([], [*scope.permanent_parts, *scope.unfinished_parts, *scope.buffered_parts])
        size = len(encode(parts)) if parts else 0
        if size > _OUTPUT_BYTES_ALWAYS_KEPT and size + len(encode(changes)) > _RECORD_BYTES_MAX:
            changes = {**changes, "state": {**state_of(changes), "output_omitted": True}}
        # A race's record needs no output. The winning branch has the output in its own record, and a replay
        # always runs that branch.
        elif parts and scope.operation.kind != "race":
            changes = {**changes, "output": parts}

        if (race_operation := scope.race_operation) and race_operation.parent:
            changes = {**changes, "state": {**state_of(changes), "at": race_operation.finish(self.now())}}
        record = self.record(scope, changes | self.end_fields())
        self.set_order(scope, record["order"])
        return record

    def end_later(self, scope: Scope) -> None:
        """Moves a failed operation to the last place in the order in which operations end.

        The operation's error was held back, and other operations may have ended in the meantime.
        """
        record = self.records.put(scope.key, {"order": self.end_fields()["order"]})
        self.set_order(scope, record["order"])

    def record_failure(
        self, scope: Scope, error: BaseException, changes: RecordChanges | None = None
    ) -> None:
        """Records a failed operation with the status "caught".

        The handler may catch the error and continue. A replay must then raise the same error again.
        """
        if changes:
            scope.is_new_failure = "status" not in changes
            if scope.is_new_failure:
                self.take_back_text(scope)
            if scope.is_new_failure and scope.unfinished_parts:
                # The partial output is left out of every record, so that no later attempt sends it again.
                self.partly_streamed.append(scope)
                self._has_failed = True
                scope.unfinished_parts = []
            scope.has_discarded_output = bool(scope.buffered_parts)
            scope.buffered_parts = []
            record = self.finish(scope, {"status": "caught", **changes})
            # Concatenate the two lists without merging adjacent text. A replay must be able to split them
            # again, so that it sends only the unfinished parts.
            output = [*scope.permanent_parts, *scope.unfinished_parts] if "output" in record else None
            marks = None if scope.unfinished_parts else self.records.marks_of()
            if scope.operation.kind == "event":
                # Keep the marks that this wait stored in its record when it began. They tell a replay that
                # the output before the wait is already in the stream, and must not be sent again.
                marks = record.get("marks", marks)
            state: RecordState = {**state_of(record), "final": len(scope.permanent_parts)}
            self.records.put(scope.key, {"output": output, "marks": marks, "state": state})
            if scope.unfinished_parts:
                self._unfinished_records[scope.key] = None

        self.failures.add(scope, error)
        self._has_failed |= scope.operation.kind != "call"
        self._stop_writing(scope)

    def replay_failure(self, scope: Scope, error: BaseException, is_exact: bool) -> None:
        """Notes that an operation raises a copy of its recorded error."""
        self.record_failure(scope, error)
        self.recorded_path_of(scope.path[-2]).raise_copy(self.records.get(scope.key), error, is_exact)

    def record_failed_stream(self, scope: Scope, changes: RecordChanges, task_part: Part) -> None:
        """Records a call whose child has failed after streaming output that is not permanent yet.

        A commit would make that output permanent. `task_part` says that the child has failed, and a replay
        writes only that part again.
        """
        self.outbox.add(task_part)
        self.partly_streamed.append(scope)
        self._has_failed = True
        scope.unfinished_parts = [task_part]
        scope.buffered_parts = []

        state: RecordState = {**state_of(changes), "final": len(scope.permanent_parts)}
        self.finish(scope, {**changes, "state": state, "marks": None})
        self.failures.record_marks({outer.key for outer in scope.path[:-1]})
        scope.unfinished_parts = []

    def may_commit(self, scope: Scope) -> bool:
        """Returns whether the scope may commit now.

        A commit makes all output in the stream permanent. So the scope must not commit while another branch
        has written output that is still unfinished.
        """
        return self._writing_scope in scope.path

    def commit(self, scope: Scope, keys: Iterable[str]) -> int:
        """Sends the buffered output, then the pending records with a `step` part. Returns the commit's number.

        `keys` are the keys of the scope's records.
        """
        has_no_output = not (scope.permanent_parts or scope.unfinished_parts or scope.buffered_parts)
        if self._has_failed and has_no_output and scope.operation.kind in ("step", "branch", "race"):
            # A step has failed, and its error may be about to end the current try. Save the records without a
            # `step` part, so that the next try can still discard the failed step's output.
            return self.save()

        for outer in scope.path:
            for part in outer.buffered_parts:
                self.outbox.add(part)
            _extend_parts(outer.permanent_parts, [*outer.unfinished_parts, *outer.buffered_parts])
            outer.unfinished_parts = []
            outer.buffered_parts = []
            if outer.parent and not outer.parent.is_replaying and not outer.parent.has_discarded_output:
                self.records.marks[outer.parent.key] = outer.key

        for key in self._unfinished_records:
            self.records.put(key, {"marks": self.records.marks_of()})
        for key in keys:
            self.records.put(key, {"marks": self.records.marks_of(outer.key for outer in scope.path[:-1])})

        # This commit makes the partial output of another branch's failed operation permanent.
        if self.partly_streamed:
            self.written.mark_outdated()
        self._unfinished_records.clear()
        self._has_root_written = False
        self.partly_streamed = []
        self._has_failed = False
        self._writing_scope = self.root
        return self._send(is_step=True)

    def save(self, charged: str | None = None) -> int:
        """Sends the pending records without making any output permanent. `charged` is sent in the same request."""
        return self._send(is_step=False, charged=charged)

    def withdraw_inside(self, key: str) -> None:
        """Marks every open operation inside a record as withdrawn.

        If such an operation has a question or a child task, the server then cancels it.
        """
        for record in filter(is_open, self.records.children_of(key)):
            self.records.put(record["key"], {"status": "withdrawn", "ended_ms": self.now()})
            self.withdraw_inside(record["key"])

    # Divergence

    def skipped_records(self, scope: Scope) -> list[Record]:
        """Returns the records directly inside a scope that the replay has not reached, and that are not flagged."""
        skipped: list[Record] = []
        for record in self.records.children_of(scope.key):
            key = record["key"]
            if key in self._reached_keys or record.get("left_behind") or key.startswith(STARTED_PREFIX):
                continue
            if record["kind"] != "message" and (is_finished(record) or record["status"] == "waiting"):
                skipped.append(record)
        return skipped

    def leave_skipped_records(self, scope: Scope) -> None:
        """Flags the records that a scope has ended without reaching, and withdraws the waits among them."""
        for record in self.skipped_records(scope):
            changes: RecordChanges = {"left_behind": True}
            if record["status"] == "waiting":
                changes |= {"status": "withdrawn", "ended_ms": self.now()}
            self.records.put(record["key"], changes)

    def withdraw_open_calls(self) -> None:
        """Makes the server cancel the children that the handler has stopped waiting for."""
        for record in list(self.records.all()):
            # A map may be left early on purpose, and a child of `task.start` is meant to keep running.
            is_detached = "/map:" in record["key"] or record["key"].startswith(STARTED_PREFIX)
            if "child" in record and record["status"] == "waiting" and not is_detached:
                self.records.put(record["key"], {"status": "withdrawn", "ended_ms": self.now()})

    def withdraw_missed_questions(self, is_answered: Callable[[str], object]) -> None:
        """Withdraws the open questions that the handler or a waiting step has passed over for a new operation.

        Call this before the task is parked or fails. An answered question stays, because other code may return to it.
        """
        for outer in {self.root, *(outer for scope in self._waiting for outer in scope.path)}:
            if not outer.has_new_operation:
                continue
            missed = list(filter(_is_waiting_question, self.skipped_records(outer)))
            unanswered = [record for record in missed if not is_answered(record["question"])]
            for record in unanswered:
                self.records.put(record["key"], {"status": "withdrawn", "ended_ms": self.now()})
            if len(unanswered) < len(missed):
                self._expect_no_waiting_question(outer)

    def _expect_no_waiting_question(self, scope: Scope) -> None:
        """Each version of the code reaches only its own wording of a question."""
        for record in filter(_is_waiting_question, self.records.children_of(scope.key)):
            # A task is kept only if no record is pending, so the flag must not be written again.
            if not state_of(record).get("optional"):
                self.records.put(record["key"], {"state": {**state_of(record), "optional": True}})

    def check_waits(self) -> None:
        """Call this before the task is parked.

        A scope that waits at a new operation gets no further in any replay, until that wait is over. So the scope's
        output mark is settled now.
        """
        for outer in {outer for scope in self._waiting for outer in scope.path}:
            outer.check_effects()

        for scope, wait in self._waiting.items():
            if not scope.is_restored and not wait.is_backoff:
                for outer in scope.path:
                    self.written.settle_mark(outer)

    def _restart_stream(self) -> None:
        """Makes readers discard all output. The replay then sends the output again, as a retry does."""
        marked_scopes = set(self.records.marks)
        self._unsent_records += self.written.forget_stream()
        self.root.is_replaying = False
        self.save()
        # A checkpoint's marks would otherwise apply again in the next attempt.
        self.failures.record_marks(marked_scopes)
        self.outbox.add_restart(self.written.mark_current())

    def _count_on_path(self, scope: Scope) -> None:
        path = self.recorded_path_of(scope.path[-2])
        operation = scope.operation
        if operation.former_name:
            path.begin(operation.former_name.partition("@")[0])
        if operation.kind == "step":
            # The name is used, because the label of a charge has the amount. The step's id may vary.
            label = operation.name.partition("@")[0]
        elif operation.kind:
            label = f"{operation.kind}:{operation.label}"
        elif operation.name.startswith("map:"):
            label = "map"
        else:
            return
        scope.label_with_count = path.begin(label.replace(self.task_ids[0], self.task_ids[-1]))

    def _matcher_for(self, parent: Scope, operation: Operation) -> RecordMatcher:
        if operation.name not in parent.matchers_by_name:
            names = [name for name in (operation.name, operation.former_name) if name]
            own_id, *earlier_ids = self.task_ids
            if operation.kind == "step" and own_id in operation.name:
                names += [operation.name.replace(own_id, earlier_id) for earlier_id in earlier_ids]
            stems = [f"{parent.key}/{name}" for name in names]
            stem = next(filter(self.records.with_stem, stems), stems[0])
            parent.matchers_by_name[operation.name] = RecordMatcher(stem, self.records.with_stem(stem))
        return parent.matchers_by_name[operation.name]

    def _restore(self, scope: Scope, record: Record) -> None:
        status = record["status"]
        state = state_of(record)
        # The record still applies if the operation has finished, is waiting, or is a call that would get the same
        # child again. In all other cases, the operation starts a new try.
        keeps_child = status in ("running", "failed") and record["kind"] == "call" and "rejected" not in state
        continues_record = is_finished(record) or status == "waiting" or keeps_child
        scope.is_restored = True
        scope.is_recorded = continues_record
        scope.tries = record.get("tries", 0) + (0 if continues_record else 1)
        if status != "pending":
            scope.began = record.get("began", 0)

        if continues_record:
            scope.started_ms = record.get("started_ms", 0)
            self.set_order(scope, record.get("order"))

        withdrawn = [record["question"]] if "question" in record and not continues_record else []
        if former_ids := state.get("former_ids", []) + withdrawn:
            scope.state["former_ids"] = former_ids
        if continues_record and "written" in state:
            scope.state["written"] = state["written"]
        if "idempotency_key" in state:
            scope.state["idempotency_key"] = state["idempotency_key"]

        if "waited_ms" in state:
            scope.state["waited_ms"] = state["waited_ms"]
        if "used" in state:
            scope.state["used"] = state["used"]
        if "failures" in state and is_open(record):
            scope.state["failures"] = state["failures"]
        if "node_marks" in state:
            scope.state["node_marks"] = state["node_marks"]
        if continues_record and "corrected" in state:
            scope.state["corrected"] = state["corrected"]

    def _stop_writing(self, scope: Scope) -> None:
        if self._writing_scope is scope:
            self._writing_scope = self.nearest_open(scope.parent)

    def _send(self, is_step: bool, charged: str | None = None) -> int:
        for record in self._unsent_records:
            self.outbox.add_commit(False, [record])
        self._unsent_records = []
        return self.outbox.add_commit(is_step, self.records.take_pending(), self.logs.take(), charged)


def _is_waiting_question(record: Record) -> bool:
    return "question" in record and record["status"] == "waiting"
