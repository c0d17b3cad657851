"""The handler, or one of its operations, while it runs."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Literal

from .._shared.parts import Part
from .contenders import Contender
from .namesakes import Namesakes
from .records import Kind, RecordState


@dataclass(frozen=True)
class Wait:
    """What an operation waits for. One with no field waits for its child to be created."""

    question: str | None = None
    # The name of an event.
    event: str | None = None
    children: Iterable[str] = ()
    until: int | None = None
    is_backoff: bool = False
    # The stream has output of a failed try, which only a new attempt can take back.
    needs_new_attempt: bool = False
    # The worker is draining, and leaves this step to another.
    needs_new_worker: bool = False


@dataclass(frozen=True)
class Operation:
    # The last part of its key, without the number.
    name: str
    kind: Kind = ""
    # Its name for people.
    label: str = ""
    digest: str | None = None
    # By default, operations of one name are only numbered.
    recognition: Literal["step", "sleep"] | None = None
    # What `name` was in an earlier version of the handler.
    former_name: str | None = None
    # For a call to an agent's id: the digest of the capability and the agreement, which `name` lacks.
    variant: str | None = None
    # It is a step that pays or sends, and its digest covers all its arguments.
    is_effect: bool = False


@dataclass
class Reports:
    """The reports of usage in one try of a scope."""

    generation: int
    has_acquired: bool = False
    # The scope's `last_order` at the newest, and how often each was made there.
    last_order: int | None = None
    counts: Counter[str] = field(default_factory=Counter)


class Scope:
    def __init__(self, parent: "Scope | None", operation: Operation) -> None:
        self.parent = parent
        self.operation = operation
        # Empty while a step is not recognised yet.
        self.key = ""
        # From the handler down to this scope.
        self.path: list[Scope] = [*parent.path, self] if parent else [self]
        # The operations directly inside it: those that are open, and all that have begun by their name.
        self.open: set[Scope] = set()
        self.namesakes: dict[str, Namesakes] = {}
        # Its own namesakes, and its place among them.
        self.among: Namesakes | None = None
        self.place = 0

        self.is_replaying = False
        self.has_dropped = False
        # It has failed with held output. So its mark stays, even if an operation inside it goes on and commits.
        self.has_discarded = False
        # Its output: what a `step` part has made final, what was sent since, and what waits for the scope's end.
        self.final: list[Part] = []
        self.unfinished: list[Part] = []
        self.held: list[Part] = []

        self.wait: Wait | None = None
        # Set if it is a race, or inside one.
        self.contender: Contender | None = None
        # For a wait outside races that a replay has resumed: the stored time of its end.
        self.stored_end: int | None = None
        # Its place among the operations that have ended, once it has one.
        self.order: int | None = None
        # The order of the operation that last ended directly inside it.
        self.last_order = 0
        # Whether an earlier attempt had recorded it, and whether this one has.
        self.is_restored = False
        self.is_recorded = False
        # Its race or timeout is over, and nothing that it does counts.
        self.is_aborted = False
        # Grows when a try of a step is abandoned, whose function may still be running.
        self.generation = 0

        self.reports: Reports | None = None

        self.tries = 1
        self.started_ms = 0
        self.began = 0
        # The part of its record's state that outlasts a try.
        self.state: RecordState = {}

    @property
    def is_open(self) -> bool:
        return self.parent is not None and self in self.parent.open

    def check_effects(self) -> None:
        for namesakes in self.namesakes.values():
            namesakes.check_effects()
