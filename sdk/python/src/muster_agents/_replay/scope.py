"""The in-memory state of a running handler, or of one of its operations, such as a step or a question.

Each of these is called a *scope*. Operations can be nested, so the scopes form a tree with the handler at its
root. A scope tracks its open operations, its stored record, and how much of its output has been sent.
replay.py explains how the output is sent.
"""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from .._shared.parts import Part
from .captured import Captured
from .race_order import RaceOperation
from .record_matching import RecordMatcher
from .recorded_path import RecordedPath
from .records import Kind, RecordState
from .text_digest import TextDigest


@dataclass(frozen=True)
class Wait:
    """What an operation waits for. If no field is set, the operation waits for its child task to be created."""

    question: str | None = None
    # The name of an event.
    event: str | None = None
    children: Iterable[str] = ()
    until: int | None = None
    is_backoff: bool = False
    # Whether the wait is for a rate limit or a budget. It ends whenever a parked task wakes, and the time during
    # which the task was parked does not count towards the timeouts of the enclosing steps.
    is_for_capacity: bool = False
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
    # Tells apart different calls to the same agent id. This is a hash of the call's capability and price
    # agreement, because `name` includes neither.
    variant: str | None = None
    # Whether this step makes a charge or sends a message. The digest of such a step covers all of its
    # arguments.
    is_effect: bool = False
    # For an effect in a retry, what `digest` would be with the id of each earlier task in place of this task's.
    earlier_digests: tuple[str, ...] = ()
    # The variables that the step's function has captured.
    captured: Captured | None = None
    # The target of a child that has no id, so that a replay finds the child's record by the input.
    target: str | None = None


@dataclass
class UsageReports:
    """The usage reports that one try of a scope has made."""

    generation: int
    has_acquired: bool = False
    # `last_order` identifies the last operation that ended before the latest usage report. `counts` says how
    # often each distinct report has been made since that operation ended.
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
        # Whether the operation began in another asyncio task than its parent did.
        self.is_in_branch = False

        # `is_replaying` is true while the scope repeats code whose output readers already have. Such output
        # is dropped, which sets `has_dropped_output`.
        self.is_replaying = False
        self.has_dropped_output = False
        # Covers what the scope itself has written in this try, whether that was sent or dropped.
        self.written: TextDigest | None = None
        # Whether the scope failed, and its buffered output was discarded without being sent. If so, the
        # scope's output mark must not move forward any more. A replay assumes that readers have all output
        # before the mark, but they never got the discarded output.
        self.has_discarded_output = False
        # The scope's output. Permanent parts survive a crash. Unfinished parts have been sent, but a crash
        # would discard them. Buffered parts are held back until the scope ends.
        self.permanent_parts: list[Part] = []
        self.unfinished_parts: list[Part] = []
        self.buffered_parts: list[Part] = []

        self.wait: Wait | None = None
        # Set if the operation is a race or is inside one.
        self.race_operation: RaceOperation | None = None
        # The server's time for the end of this wait. It is set only if the wait began outside any race, and
        # in an earlier attempt. A branch of a race may still await such a wait, and then sets its virtual
        # clock to this time.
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
        # The time at which the current try of the step times out.
        self.timeout_at: int | None = None
        # Whether the step's function has asked for its idempotency key in this attempt.
        self.has_taken_key = False
        # Whether an interruption hit an operation or a thread of this scope, and so has cut off no request.
        self.was_interrupted_safely = False
        # Whether this try has begun an operation that has no record.
        self.has_new_operation = False

        # The records that this try of the scope should reach. It is set when the first operation begins.
        self.recorded_path: RecordedPath | None = None
        # Identifies this operation in the `state.next` field of a failed operation before it.
        self.label_with_count: str | None = None
        # Whether this new operation waits to see if it contradicts the records. It must get no record meanwhile.
        self.is_held = False
        # Whether the operation has failed in this attempt, and whether readers keep text that it wrote.
        self.is_new_failure = False
        self.has_permanent_text = False
        # The operations directly inside this scope that have failed since the scope last went on.
        self.new_failures: list[Scope] = []

        self.tries = 1
        self.started_ms = 0
        # The `order` of the last operation that ended before this operation began.
        self.began = 0
        # The part of the record's `state` that is carried over from one try to the next.
        self.state: RecordState = {}

    @property
    def is_open(self) -> bool:
        return self.parent is not None and self in self.parent.open_children

    @property
    def written_digest(self) -> str:
        return self.written.current()[1] if self.written else ""

    def check_effects(self) -> None:
        for matcher in self.matchers_by_name.values():
            matcher.check_effects()
