"""Puts the operations of a race's branches into the order of their stored times. It does no I/O.

A worker that comes late may find several waits over. Take this race, whose worker returns at second 100:

    paid:      receive("paid"), stored at second 3;  step("ship")
    too_late:  sleep, which ends at second 15;       step("cancel")

Each operation in a race is a *contender*, and those in the other branches are its *rivals*. A contender is held back
while a rival may still end earlier. So `receive` goes on first, and sets the *clock* of its branch to second 3. That
clock runs while "ship" does, and the sleep ends only if it reaches second 15. docs/replay-contract.md has the rules.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from .records import Record, Records, is_finished, state_of

# A clock stands still for this long after a wait, so that the code before the next operation decides no close race.
_PAUSE_MS = 100
# The pause for a branch whose wait tied with a rival's, because both were over before they began.
_HEAD_START_MS = 2_000
# How long a branch may take to reach its first wait, and still count as having waited from the start.
_START_MS = 1_000
_WITH_FUNCTION = ("step", "branch", "race")


class Position(NamedTuple):
    """Where something happens in the order of a race."""

    time: int
    # These break ties: the stored time of the branch's last wait, and the number of its event.
    stored: int
    number: int = 0


class Backoff(NamedTuple):
    """The pause between two tries of a step. It takes real time, during which the step's clock runs."""

    # Its end on the step's clock, and in real time.
    at: int
    until: int
    # The real time at which the step began.
    since: int


@dataclass(frozen=True)
class Clock:
    """The time that a branch has reached. It is behind the real time if the worker came late."""

    position: Position
    # The real time at which it starts to run.
    runs_from: int
    # The time to which a wait or a record last set it, and the real time since which the branch's code has run.
    origin: int
    since: int
    # When the timer was set that was the branch's last wait, or 0.
    timer_set_at: int
    # Whether it jumps to the real time then, because no record shows what the branch did before.
    jumps: bool = False
    has_waited: bool = False
    # Whether no step or race has begun since the last wait.
    follows_wait: bool = False
    # While it `jumps`: the end of a wait outside the race, which the branch may have been awaiting.
    outside_end: int | None = None

    @staticmethod
    def starting(position: Position, runs_from: int, timer_set_at: int = 0) -> "Clock":
        return Clock(position, runs_from, position.time, runs_from, timer_set_at)

    def read(self, now: int) -> Position:
        if now < self.runs_from:
            return self.position
        return self.position._replace(time=now if self.jumps else self.position.time + now - self.runs_from)


class Contender:
    def __init__(self, parent: "Contender | None", kind: str, key: str, clock: Clock, now: int) -> None:
        self.parent = parent
        self.kind = kind
        self.key = key
        self.clock = clock
        self.inner: set[Contender] = set()
        self.is_wait = kind not in _WITH_FUNCTION
        if not self.is_wait or (parent and parent.kind == "step"):
            # What a step or an inner race does begins only now, and so do the timeouts for it.
            self.clock = replace(clock, follows_wait=False)
        reached = clock.read(now).time
        # A wait cannot end before this time, even if its event was stored earlier.
        self.began = reached if reached - clock.position.time > _START_MS else clock.position.time
        # Where it ends or its function starts, once that is known, and whether it still waits for its rivals.
        self.end: Position | None = None
        self.is_held = False
        # Set while it waits. It tells whether the wait may be over.
        self.has_news: Callable[[], object] | None = None
        # The real time at which the server was last asked about its wait, and whether that request is in flight.
        self.checked_at = 0
        self.is_being_checked = False
        self.backoff: Backoff | None = None
        self._is_timer = False
        self._is_restored = False
        # Whether its function has ended, and its clock runs on while its record is stored.
        self._is_committing = False
        if parent:
            parent.inner.add(self)

    def position_of(self, stored: int, number: int = 0) -> Position:
        """For the end of its wait."""
        return Position(max(stored, self.began), stored, number)

    def position(self, now: int) -> Position:
        """For the start of a step or the end of a branch."""
        clock = self.clock
        jumped = clock.outside_end if clock.outside_end is not None and now < clock.runs_from else now
        return self.end or (Position(jumped, jumped) if clock.jumps else clock.read(now))

    def hold(self, end: Position, timer_set_at: int | None = None) -> None:
        """Begins to wait for its rivals. A timer gives the real time at which it was set."""
        self.end, self.is_held, self._is_timer, self.backoff = end, True, timer_set_at is not None, None
        # A timer that counts from the clock only prolongs the wait before it.
        if self.is_wait and not (self._is_timer and self.clock.follows_wait):
            self.clock = replace(self.clock, timer_set_at=timer_set_at or 0)

    def timer_start(self, now: int) -> int:
        """A timer that directly follows a wait counts from the end of that wait, however late the worker is."""
        reached = self.clock.read(now).time
        return reached if self.clock.follows_wait and now - reached > _PAUSE_MS else now

    def rivals(self) -> Iterator["Contender"]:
        """The innermost open operations of the other branches, in every race around it."""
        inner, outer = self, self.parent
        while outer:
            if outer.kind == "race":
                for branch in outer.inner - {inner}:
                    yield from branch._innermost()
            inner, outer = outer, outer.parent

    def delay_ms(self, held: "Contender", now: int, *, is_replaying: bool) -> float:
        """How long it holds back a rival. Infinity means until it changes.

        `is_replaying` says that it may yet reach operations which ended long ago.
        """
        if not (end := held.end):
            return 0
        if self.end and not (self._is_committing and self.kind == "step"):
            return math.inf if self.end < end else 0
        if (backoff_ms := self._backoff_holds_until(held) - now) > 0:
            return backoff_ms
        if self.has_news and not self.is_being_checked and not self.has_news():
            return 0
        if self.is_wait or self.has_news:
            return math.inf if self.began <= end.time else 0
        clock = self.clock
        if clock.read(now) >= end or not (is_replaying or self._lag_counts(held, clock.since)):
            return 0
        left_ms = 0 if clock.jumps else end.time - clock.position.time
        return max(0, clock.runs_from + left_ms + 1 - now)

    @property
    def awaits_backoff(self) -> bool:
        """Whether it is held back at least until a rival's backoff ends, so that its task may be parked."""
        # Parking would repeat a branch's own code, and would fail the task if a question has expired.
        may_park = self.is_held and self.kind in ("sleep", "event", "call")
        return may_park and any(rival._backoff_holds_until(self) for rival in self.rivals())

    def note_outside_end(self, stored: int, now: int) -> None:
        """A branch without operations that goes on right after a wait outside the race is taken to have awaited it."""
        clock = self.clock
        if self.kind == "branch" and clock.jumps and not self.inner:
            self.clock = replace(
                clock, outside_end=max(stored, clock.position.time), runs_from=now + _START_MS
            )

    def finish(self, now: int) -> int:
        """Notes that it ends, and returns the time on its clock for its record."""
        runs = self.kind == "step" or not (self.clock.follows_wait or self.clock.jumps)
        self._is_committing = runs and self.kind in _WITH_FUNCTION
        self.end = self.position(now)
        return self.end.time

    def resume(self, now: int, *, has_waited: bool) -> None:
        """Lets its clock run on from its end."""
        end, clock, self.end = self.end, self.clock, None
        if not end:
            return
        runs_from = now if self.kind == "step" else now + _PAUSE_MS
        if not has_waited and (clock.jumps or self._is_restored):
            restarted = Clock.starting(end, runs_from, clock.timer_set_at)
            self.clock = replace(restarted, follows_wait=clock.follows_wait)
        elif self._is_committing:
            self.clock = replace(clock, position=clock.read(now), runs_from=max(now, clock.runs_from))
        elif not has_waited:
            self.clock = replace(clock, position=end, runs_from=max(runs_from, clock.runs_from))
        elif not self.is_wait:
            # A pause after each backoff would slow the clock of a step that polls.
            self.clock = Clock.starting(end, now, clock.timer_set_at)
        elif clock.has_waited and end.stored <= clock.position.time:
            # Without this, a branch that works through a backlog of events would stop its clock.
            self.clock = replace(clock, follows_wait=True)
        else:
            is_tied = end.stored < end.time and any(
                rival.end and rival.end.time == end.time for rival in self.rivals()
            )
            runs_from = now + (_HEAD_START_MS if is_tied else _PAUSE_MS)
            restarted = Clock.starting(end, runs_from, clock.timer_set_at)
            self.clock = replace(restarted, has_waited=True, follows_wait=True)

    def leave(self, now: int) -> None:
        """Hands its clock to the operation around it, unless it was cut short."""
        if not (parent := self.parent):
            return
        parent.inner.discard(self)
        if not self.end or self.is_held:
            return
        if parent.kind == "race":
            parent.end = self.end
        self.resume(now, has_waited=self.is_wait)
        if self.kind == "step":
            self.clock = replace(self.clock, follows_wait=False)
        if parent.kind == "race" or self.clock.position.time >= parent.clock.position.time:
            parent.clock = self.clock

    def restore(self, record: Record) -> None:
        """Takes the end of an operation that an earlier attempt has finished. It precedes all that ties with it."""
        time = state_of(record).get("at", record.get("ended_ms", self.began))
        self.end = Position(time, 0)
        self.clock = Clock.starting(self.end, 0)
        self._is_restored = True
        # A retry may repeat the timer after an inherited wait, and that timer starts anew.
        self.is_wait &= bool(record.get("attempt"))

    def _lag_counts(self, held: "Contender", since: int) -> bool:
        """Whether its code, which has run since that real time, may use up its lag before a rival goes on."""
        # A lag that is older than a timer has taken nothing from the time which that timer allows.
        if self.clock.origin + _START_MS < held.clock.timer_set_at:
            return False
        return held._is_timer or (held.end is not None and held.end.time < since)

    def _backoff_holds_until(self, held: "Contender") -> int:
        """The real time until which its backoff holds a rival back, or 0."""
        if not self.backoff or not held.end:
            return 0
        at, until, since = self.backoff
        return until + held.end.time - at if at < held.end.time and self._lag_counts(held, since) else 0

    def _innermost(self) -> Iterator["Contender"]:
        if self.end or not self.inner:
            yield self
        else:
            for contender in self.inner:
                yield from contender._innermost()


def _first_start(records: Records, key: str, now: int) -> int:
    """When the first of the operations inside a record began that a replay does not start anew."""
    for record in records.inside(key):
        if is_finished(record) or record["status"] == "waiting":
            now = min(now, record.get("started_ms", now))
        elif record["kind"] in _WITH_FUNCTION:
            now = _first_start(records, record["key"], now)
    return now


def join(parent: Contender | None, kind: str, key: str, records: Records, now: int) -> Contender | None:
    """The contender for an operation that begins. It is None outside races. A map's pull counts as a call."""
    if not parent and kind != "race":
        return None
    record = records.get(key)
    if not parent:
        start = _first_start(records, key, now)
        return Contender(None, kind, key, Clock.starting(Position(start, start), now), now)
    clock = parent.clock
    if kind == "branch" and not records.inside(key) and records.get(parent.key):
        clock = replace(Clock.starting(clock.position, now + _START_MS), jumps=True)
    elif kind == "step" and record and record["status"] != "waiting" and not records.inside(key):
        # The step was cut short, and the time since then counts against its branch.
        clock = Clock.starting(Position(now, now), now)
    contender = Contender(parent, kind, key, clock, now)
    if is_finished(record) or (kind == "call" and record.get("status") == "failed"):
        contender.restore(record)
    elif "cancelled_after" in state_of(record):
        # It only sleeps until the same cancellation comes.
        contender.is_wait = False
    return contender
