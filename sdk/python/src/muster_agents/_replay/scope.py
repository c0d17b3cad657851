"""The in-memory state of a running handler, or of one of its operations, such as a step or a question.

Each of these is called a *scope*, and the scopes form a tree with the handler at its root. Output is
*permanent* if readers keep it after a crash. replay.py explains how a scope's output is sent.

A *record* stores the progress or result of one operation on the server, so that a replay can skip the
operation. A *race* (`task.race`) runs several pieces of code, called *branches*, until one finishes. An
output *mark* is the operation at which a scope's permanent output ends.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from .._shared.parts import Part
from .race_order import RaceOperation
from .record_matching import RecordMatcher
from .records import Kind, RecordState


@dataclass(frozen=True)
class Wait:
    """What an operation waits for. If no field is set, the operation waits for its child task to be created."""

    question: str | None = None
    # The name of an event.
    event: str | None = None
    children: Iterable[str] = ()
    until: int | None = None
    is_backoff: bool = False
    # Whether the stream has output of a failed try, which only a new attempt can discard.
    needs_new_attempt: bool = False
    # Whether the worker is shutting down, and leaves this step to another worker.
    needs_new_worker: bool = False


@dataclass(frozen=True)
class Operation:
    # The last segment of the record key, without the number.
    name: str
    kind: Kind = ""
    # The name that people see.
    label: str = ""
    digest: str | None = None
    # The rules by which the operation is matched to a record. By default, it is matched by position.
    matching: Literal["step", "sleep"] | None = None
    # What `name` was in an earlier version of the handler.
    former_name: str | None = None
    # For a call to an agent id, a hash of the capability and the price agreement. `name` includes neither, so
    # this hash tells different calls to the same agent apart.
    variant: str | None = None
    # Whether this step makes a charge or sends a message. The digest of such a step covers all of its
    # arguments.
    is_effect: bool = False


@dataclass
class UsageReports:
    """The usage reports that one try of a scope has made."""

    generation: int
    has_acquired: bool = False
    # `last_order` is the scope's `last_order` at the latest report, which identifies the operation that came
    # before the report. `counts` says how often each distinct report has been made since that operation.
    last_order: int | None = None
    counts: Counter[str] = field(default_factory=Counter)


class Scope:
    def __init__(self, parent: "Scope | None", operation: Operation) -> None:
        self.parent = parent
        self.operation = operation
        # The record key. It is empty until a step has been matched to a record.
        self.key = ""
        # The scopes from the handler down to this one.
        self.path: list[Scope] = [*parent.path, self] if parent else [self]
        # The open operations directly inside this scope.
        self.open_children: set[Scope] = set()
        # For each name of an operation directly inside this scope, the matcher that assigns the record keys.
        self.matchers_by_name: dict[str, RecordMatcher] = {}
        # The matcher for this operation's own name, and the operation's position among those with that name.
        self.matcher: RecordMatcher | None = None
        self.position = 0

        # `is_replaying` is true while the scope repeats code whose output readers already have. Such output
        # is dropped, which sets `has_dropped_output`.
        self.is_replaying = False
        self.has_dropped_output = False
        # Whether the scope failed before its buffered output was sent, so that the output was discarded. A
        # later commit inside the scope must then not advance the scope's output mark, because readers never
        # got that output.
        self.has_discarded_output = False
        # The scope's output: the permanent parts, the parts sent since then, and the parts buffered until it ends.
        self.permanent_parts: list[Part] = []
        self.unfinished_parts: list[Part] = []
        self.buffered_parts: list[Part] = []

        self.wait: Wait | None = None
        # Set if the operation is a race or is inside one.
        self.race_operation: RaceOperation | None = None
        # The server's time for the end of this wait. It is set only for a wait outside any race that a replay
        # has resumed. A race branch that awaits this wait sets its clock to this time.
        self.stored_end: int | None = None
        # The operation's position in the order in which operations ended, once that is known.
        self.order: int | None = None
        # The `order` of the last operation that ended directly inside this scope.
        self.last_order = 0
        # `is_restored` means that the operation has a record from an earlier attempt. `is_recorded` means
        # that it has a record for its current try.
        self.is_restored = False
        self.is_recorded = False
        # Whether the operation lost a race or timed out, so that anything it still does is ignored.
        self.is_aborted = False
        # A counter that increases whenever a try of the step is abandoned. The abandoned function may still
        # be running, and is recognised by its older value.
        self.generation = 0

        self.usage_reports: UsageReports | None = None

        self.tries = 1
        self.started_ms = 0
        # The `order` of the last operation that ended before this operation began.
        self.began = 0
        # The part of the record's `state` that is carried over from one try to the next.
        self.state: RecordState = {}

    @property
    def is_open(self) -> bool:
        return self.parent is not None and self in self.parent.open_children

    def check_effects(self) -> None:
        for matcher in self.matchers_by_name.values():
            matcher.check_effects()
