"""Holds a task's step records in memory, and tracks which of them still have to be sent to the server.

A step record stores the progress or the outcome of one operation, so that a replay can skip the operation. A
record's *key* is the operation's path in the handler. For example, `/step:order#1/step:pay#2` is the second
"pay" step inside the first "order" step.

This module does no I/O.
"""

from __future__ import annotations

import functools
from bisect import bisect
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, Literal, TypedDict, cast

from .._shared.documents import Answer, Child, TaskError
from .._shared.parts import Part

if TYPE_CHECKING:
    from typing_extensions import NotRequired

ROOT_KEY = ""
"""The key of the handler's own scope."""

STARTED_PREFIX = "/started:"
"""The key prefix of the record that stores the id of a child from `task.start`. No operation has such a key."""

LANGUAGE = "Python"
"""The language of this library, which is stored in each record that is sent.

Storing it in just one record would not be enough, because a retry of the task may drop that record.
"""

FORMAT = 2
"""The format number of the records that this library creates. `_old_records` reads the lower formats."""

Kind = Literal[
    "step", "question", "approval", "call", "sleep", "message", "event", "race", "branch", "handler", ""
]
"""The kind is empty for a scope that has no record of its own, such as the wait for the next results of a `map`."""


class RejectedRequest(TypedDict, total=False):
    """What a call must send again to get the child that the rejected request asked for."""

    key: str
    record: int | None


class RecordState(TypedDict, total=False):
    """The part of a record that only the library reads."""

    language: str  # The language of the library that wrote the record.
    format: int  # The record's format number.
    tagged: bool  # `result` contains tagged values.
    as_text: bool  # `result` is JSON text.
    unordered: bool  # Steps of this name began in an order that can vary.
    repeated: bool  # Several steps of this name had these arguments.
    until: int  # The time at which a sleep or a backoff ends, or a wait for an event times out.
    # In a race, each branch has a virtual clock. This is the time on that clock at which the operation ends,
    # or at which the delay before its next try ends. Outside a race, the field is not set.
    at: int
    failures: int  # The tries that count against a step's own retries.
    exhausted: bool  # The step has no retries left.
    thrown: str  # The copy of a step's exception, as JSON text.
    next: str  # What the enclosing scope did first after it had caught this step's error.
    path_varies: bool  # A try that had caught this step's error failed for a reason that has no record.
    rejected: RejectedRequest  # The server created no child for this call.
    requested: bool  # A new try of this call may have created a child.
    captured: dict[str, str]  # A digest of each variable that the step's function captured.
    final: int  # The number of parts at the start of a failed step's `output` that are permanent.
    has_invalid_text: bool  # The failed operation has left permanent text in the stream.
    waited_ms: int  # How long a vote or a negotiation has waited at a limit before it could open.
    used: list[str]  # The meters to which the step has added with `task.use`.
    output_omitted: bool  # The step's output was too large for its record.
    idempotency_key: str
    reverses_nothing: bool  # The step may run between a failure and its next try.
    optional: bool  # A replay need not reach the record, such as a step that ran just before its try failed.
    gaps: int  # How many earlier records had been dropped by retries when this one was created.
    written: str  # For a question or a step around one, the digest of the output before it.
    defaults: list[tuple[list[str | int], Any]]  # In the first record, the typed input's defaults by path.
    is_stream_outdated: bool  # In the handler's record: the next attempt must restart the whole stream.
    cancelled_after: float  # The seconds after which the operation was cancelled from outside.
    former_ids: list[str]  # The ids that a question had before it was withdrawn. They cannot be reused.
    message: str  # The id of a steering message.
    relayed: int  # The last chunk of a streamed child that is permanent in this task's stream.
    relayed_text: tuple[int, str]  # The length and the digest of that child's text up to that chunk.
    restart: int  # The chunk at which that child discarded parts that this task had already sent.
    variant: str  # The digest of a call's capability and agreement, if its key lacks them.
    pull: int  # The number of the batch in which a `map` yielded the child's result.
    started: str  # The requests of the children that a graph's nodes started, as JSON text.
    context_changes: str  # What an agent's step changed in its context, as JSON text.
    node_marks: str  # The realtime messages that a graph's nodes have sent, as JSON text.
    corrected: str  # The parts and the result that a graph's step saved for its next try, as JSON text.
    text: str | None  # The text of a child that has ended. Only records from a checkpoint have it.


# A replay must not send output again that readers already have. The key of the operation at which that output
# ends is called the scope's output *mark*.
class Marks(TypedDict):
    # The version of these marks. If two records disagree, the higher version is the current one.
    at: int
    scopes: dict[str, str | None]
    # The digest of what each of those scopes wrote before its mark.
    written: NotRequired[dict[str, str]]


class _RecordFields(TypedDict, total=False):
    kind: Kind
    name: str
    status: Literal["pending", "running", "waiting", "completed", "caught", "failed", "withdrawn"]
    tries: int
    attempt: int
    started_ms: int
    began: int
    question: str
    child: str
    # Whether a replay finished the enclosing scope without reaching this operation.
    left_behind: bool
    # Whether the operation completed after a failure, so that it may have undone earlier work.
    cleanup: bool
    result: Any
    error: TaskError | None
    state: RecordState | None


class Record(_RecordFields, total=False):
    """The server's `StepRecord`. An empty dict stands for a missing record.

    A record is never changed in place, because the outbox may refer to it.
    """

    number: int
    revision: int
    key: str
    parent: int
    digest: str
    ended_ms: int
    order: int
    event: int
    marks: Marks
    output: list[Part]
    # The server adds this to a waiting record whose wait is over.
    outcome: Answer | Child
    answered_at: str


class RecordChanges(_RecordFields, total=False):
    """New values for a record's fields. None removes a field."""

    digest: str | None
    ended_ms: int | None
    order: int | None
    event: int | None
    marks: Marks | None
    output: list[Part] | None


def is_finished(record: Record) -> bool:
    """Returns whether a replay uses the recorded outcome instead of running the operation."""
    return record.get("status") in ("completed", "caught")


def is_open(record: Record) -> bool:
    return record.get("status") in ("running", "waiting")


def is_failed_child(record: Record) -> bool:
    """Returns whether the record is of a call whose child has failed. Another try would find the same child."""
    has_failed = record.get("status") in ("caught", "failed")
    return has_failed and record["kind"] == "call" and "rejected" not in state_of(record)


def state_of(record: Record | RecordChanges) -> RecordState:
    return record.get("state") or {}


def format_in(state: RecordState) -> int:
    """Returns the format number of a stored record."""
    return state.get("format", 1 if "language" in state else 0)


def stem_of(key: str) -> str:
    """Returns the key without its trailing number. Operations with the same name and parent share this prefix."""
    return key.rpartition("#")[0]


class Records:
    def __init__(self, stored: Sequence[Record], marks: dict[str, str]) -> None:
        """`stored` must be sorted by record number."""
        # Maps a scope's key to its output mark. The mark is the key of an operation inside the scope. Readers
        # already have everything that the scope wrote before that operation.
        self.marks = dict(marks)
        # For an operation's key, the digest of what its parent wrote before it. An old mark has no entry.
        self.written_before: dict[str, str] = {}
        first: Record = next((record for record in stored if record["number"] == 1), Record())
        # The defaults that were filled into the typed input. They are sent with the first record.
        self.input_defaults = state_of(first).get("defaults", [])
        self.last_order = 0
        self._by_key: dict[str, Record] = {}
        self._by_parent: defaultdict[str, list[str]] = defaultdict(list)
        self._by_stem: defaultdict[str, list[str]] = defaultdict(list)
        self._pending: dict[str, Record] = {}
        self._revision: int = max((record["revision"] for record in stored), default=0)
        self._last_number = 0
        # The format of each stored record, by key. A record keeps its format when it is written again, so that
        # every later replay reads it in the same way.
        self.stored_formats = {record["key"]: format_in(state_of(record)) for record in stored}

        key_by_number: dict[int | None, str] = {record["number"]: record["key"] for record in stored}
        for record in stored:
            self._add(record, key_by_number.get(record.get("parent"), ROOT_KEY))

        # The numbers without a record. A retry leaves a gap where it has dropped a record.
        self._gaps = [number for number in range(1, self._last_number) if number not in key_by_number]
        # `state.gaps` of each stored record, which it keeps when it is written again.
        self._stored_gaps = {record["key"]: state_of(record).get("gaps", 0) for record in stored}

        marked = [record for record in stored if "marks" in record]
        for record in sorted(marked, key=lambda record: record["marks"]["at"]):
            self._load_marks(record)

    def __len__(self) -> int:
        return len(self._by_key)

    @property
    def has_pending(self) -> bool:
        return bool(self._pending)

    @functools.cached_property
    def oldest_format(self) -> int:
        """The lowest format among the task's records. It applies to values that have no record, such as a history."""
        return min(self.stored_formats.values(), default=FORMAT)

    def gaps_before(self, record: Record) -> int:
        """Returns how many earlier records retries have dropped since this one was created."""
        if record.get("attempt"):
            return 0
        return max(0, bisect(self._gaps, record["number"]) - state_of(record).get("gaps", 0))

    def format_of(self, key: str) -> int:
        return self.stored_formats.get(key, FORMAT)

    def get(self, key: str) -> Record:
        return self._by_key.get(key, {})

    def all(self) -> Iterable[Record]:
        return self._by_key.values()

    def children_of(self, key: str) -> list[Record]:
        """Returns the records whose direct parent has this key."""
        return [self._by_key[inner] for inner in self._by_parent.get(key, ())]

    def has_completed_work(self, key: str) -> bool:
        """Returns whether a step or a call has completed inside the operation with this key."""
        return any(
            (inner["status"] == "completed" and inner["kind"] in ("step", "call"))
            or self.has_completed_work(inner["key"])
            for inner in self.children_of(key)
        )

    def is_work(self, record: Record) -> bool:
        """Returns whether the record is of a step, of a call, or of a race's winner that ran only its own code."""
        if record["kind"] == "branch":
            return record["status"] == "completed" and not self.children_of(record["key"])
        return record["kind"] in ("step", "call")

    def has_effect(self, record: Record) -> bool:
        """Returns whether the record, or one inside it, is of work that has or may have had an effect."""
        if self.is_work(record) and record["status"] not in ("caught", "failed", "pending"):
            return True
        return any(map(self.has_effect, self.children_of(record["key"])))

    def revision_of_effect(self, record: Record) -> int:
        """Returns when the work was last written. An operation that runs again counts as the work inside it."""
        if record["status"] not in ("failed", "pending"):
            return record["revision"]
        inner = filter(self.has_effect, self.children_of(record["key"]))
        return max(map(self.revision_of_effect, inner), default=0)

    def with_stem(self, stem: str) -> list[Record]:
        return [self._by_key[key] for key in self._by_stem.get(stem, ())]

    def marks_of(self, scopes: Iterable[str] = ()) -> Marks:
        """Returns the current output marks of these scopes, in the format of a record's `marks` field."""
        marks: Marks = {
            "at": self._revision + 1,
            "scopes": {scope: self.marks.get(scope) for scope in scopes},
        }
        digests = {scope: self.written_before.get(mark) for scope, mark in marks["scopes"].items() if mark}
        if written := {scope: digest for scope, digest in digests.items() if digest is not None}:
            marks["written"] = written
        return marks

    def put(self, key: str, changes: RecordChanges, parent_key: str = ROOT_KEY) -> Record:
        """Updates or adds a record, and queues it to be sent to the server.

        The parent record must exist. A value of None in `changes` removes that field.
        """
        identity = self._by_key.get(key) or {
            "number": 0 if key == ROOT_KEY else self._last_number + 1,
            "key": key,
            "parent": None if parent_key == ROOT_KEY else self.get(parent_key).get("number"),
        }
        self._revision += 1
        fields = {**identity, **changes, "revision": self._revision}
        record = cast(Record, {name: value for name, value in fields.items() if value is not None})
        self._pending[key] = record
        self._add(record, parent_key)
        return record

    def take_pending(self) -> list[Record]:
        """Returns the records that have changed since the last call, ready to be sent."""
        records = [self._with_format(record) for record in self._pending.values()]
        self._pending = {}
        return records

    def _load_marks(self, record: Record) -> None:
        marks = record["marks"]
        for scope, mark in marks["scopes"].items():
            if mark is None:
                self.marks.pop(scope, None)
                continue
            self.marks[scope] = mark
            if scope in marks.get("written", {}):
                self.written_before[mark] = marks["written"][scope]

    def _with_format(self, record: Record) -> Record:
        """Adds the fields from which `format_in` reads the record's format, the gaps and the input's defaults."""
        format = self.format_of(record["key"])
        if format == 0:
            return record

        state: RecordState = {**state_of(record), "language": LANGUAGE}
        if format > 1:
            state["format"] = format
        if gaps := self._stored_gaps.get(record["key"], len(self._gaps)):
            state["gaps"] = gaps
        if record["number"] == 1 and self.input_defaults:
            state["defaults"] = self.input_defaults
        return {**record, "state": state}

    def _add(self, record: Record, parent_key: str) -> None:
        key = record["key"]
        if key != ROOT_KEY and key not in self._by_key:
            self._by_parent[parent_key].append(key)
            self._by_stem[stem_of(key)].append(key)
        self._by_key[key] = record
        self._last_number = max(self._last_number, record["number"])
        self.last_order = max(self.last_order, record.get("order", 0))
