"""Decides in which order the branches of a race continue. This module does no I/O.

`task.race` runs several pieces of code, called *branches*, until one branch finishes. The winner must not
depend on how soon a worker resumes the waiting task. The branches therefore continue in the order in which
their waits ended, by the server's timestamps. Suppose that a worker resumes this race at second 100:

    paid:      receive("paid"), stored at second 3;  step("ship")
    too_late:  sleep, which ends at second 15;       step("cancel")

An operation's *competitors* are the open operations in the other branches. The operation is *blocked* while a
competitor may still end earlier. Here, `receive` continues first, and sets the virtual *clock* of its branch
to second 3. The clock advances while "ship" runs, and the sleep ends only if the clock reaches second 15.

A *timer* is a sleep or the timeout of a wait. docs/replay-contract.md has the full rules.

To *park* a task is to free its worker during a wait, and to replay the handler afterwards.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from .records import Record, Records, is_finished, state_of

# A branch's clock pauses for this long after a wait, so that the few milliseconds of code before the next
# operation cannot decide a close race.
_PAUSE_MS = 100
# The longer pause that a branch gets when it wins a tie. Two waits tie if both of their results had already
# arrived when the waits began.
_HEAD_START_MS = 2_000
# A branch that reaches a wait within this time counts as having waited since its clock was last set.
_START_GRACE_MS = 1_000
# These kinds of operation run the application's code. All other kinds only wait.
_KINDS_WITH_FUNCTION = ("step", "branch", "race")


class Position(NamedTuple):
    """The position of an event in the time order of a race."""

    time: int
    # The next two fields break ties. They are the server's time for the end of the branch's last wait, and
    # the number of the event that the wait received.
    stored_ms: int
    event_number: int = 0


class Backoff(NamedTuple):
    """The delay between two tries of a step. The step's clock runs during the delay."""

    # The end of the delay on the step's clock (`at`) and in real time (`until`).
    at: int
    until: int
    # The real time at which the step began.
    step_started_at: int


@dataclass(frozen=True)
class Clock:
    """The virtual time that a branch has reached. It is behind real time if the worker resumed the task late."""

    position: Position
    # The real time at which the clock starts to run.
    runs_from: int
    # The time to which a wait or a record last set the clock.
    origin: int
    # The real time since which the branch's code has been running.
    running_since: int
    # If the branch's last wait was a timer, the real time at which that timer was set. Otherwise 0.
    timer_set_at: int
    # Whether the clock jumps to real time at `runs_from`. This is the case if no record shows how far the
    # branch got in earlier attempts.
    jumps_to_real_time: bool = False
    has_waited: bool = False
    # Whether no step or race has begun since the last wait.
    follows_wait: bool = False
    # The time at which a wait outside the race ended. The branch may have been awaiting that wait. This field
    # is used only with `jumps_to_real_time`.
    outside_end: int | None = None

    @staticmethod
    def starting(position: Position, runs_from: int, timer_set_at: int = 0) -> "Clock":
        return Clock(position, runs_from, position.time, runs_from, timer_set_at)

    def read(self, now: int) -> Position:
        if now < self.runs_from:
            return self.position
        time = now if self.jumps_to_real_time else self.position.time + now - self.runs_from
        return self.position._replace(time=time)


class RaceOperation:
    """A race, one of its branches, or an operation inside a branch. Together they form a tree."""

    def __init__(self, parent: "RaceOperation | None", kind: str, key: str, clock: Clock, now: int) -> None:
        self.parent = parent
        self.kind = kind
        self.key = key
        self.clock = clock
        self.children: set[RaceOperation] = set()
        self.is_wait = kind not in _KINDS_WITH_FUNCTION
        if not self.is_wait or (parent and parent.kind == "step"):
            # A step or a nested race does its work in real time, even if the branch's clock is behind. A
            # timer inside it must therefore count from real time too.
            self.clock = replace(clock, follows_wait=False)

        reached = clock.read(now).time
        # A wait cannot end before this time, even if its event was stored earlier.
        self.began = reached if reached - clock.position.time > _START_GRACE_MS else clock.position.time

        # The position at which the wait ends or the function starts, once that is known.
        self.end: Position | None = None
        # Whether the operation is ready to continue, but must first let earlier competitors continue.
        self.is_blocked = False
        # Set while the operation waits. The function returns whether the wait may be over.
        self.may_be_over: Callable[[], object] | None = None
        # The real time of the last request to the server about this wait, and whether that request is in flight.
        self.checked_at = 0
        self.is_being_checked = False
        self.backoff: Backoff | None = None
        self._is_timer = False
        self._is_restored = False
        # Whether the function has returned and the record is being stored. The clock runs during that time.
        self._is_committing = False

        if parent:
            parent.children.add(self)

    def wait_end_position(self, stored: int, number: int = 0) -> Position:
        """Returns the position at which this wait ends, given the time that the server stored for it."""
        return Position(max(stored, self.began), stored, number)

    def position(self, now: int) -> Position:
        """Returns the position at which a step starts or a branch ends."""
        if self.end:
            return self.end

        clock = self.clock
        if not clock.jumps_to_real_time:
            return clock.read(now)
        if clock.outside_end is not None and now < clock.runs_from:
            return Position(clock.outside_end, clock.outside_end)
        return Position(now, now)

    def block(self, end: Position, timer_set_at: int | None = None) -> None:
        """Blocks the operation until no competitor can end earlier.

        If the operation is a timer, `timer_set_at` is the real time at which the timer was set.
        """
        self.end = end
        self.is_blocked = True
        self._is_timer = timer_set_at is not None
        self.backoff = None
        # A timer that counts from the branch's clock only extends the previous wait, so it is not a new wait.
        if self.is_wait and not (self._is_timer and self.clock.follows_wait):
            self.clock = replace(self.clock, timer_set_at=timer_set_at or 0)

    def timer_start(self, now: int) -> int:
        """Returns the time from which a new timer counts.

        A timer that directly follows a wait counts from the end of that wait, however late the worker is.
        """
        reached = self.clock.read(now).time
        return reached if self.clock.follows_wait and now - reached > _PAUSE_MS else now

    def competitors(self) -> Iterator["RaceOperation"]:
        """Yields the innermost open operations of the other branches, for every race that encloses this operation."""
        inner = self
        outer = self.parent
        while outer:
            if outer.kind == "race":
                for branch in outer.children - {inner}:
                    yield from branch._innermost()
            inner = outer
            outer = outer.parent

    def delay_ms(self, blocked: "RaceOperation", now: int, *, is_replaying: bool) -> float:
        """Returns how long this operation delays `blocked`, which is in another branch.

        Infinity means that `blocked` must wait until this operation's state changes. `is_replaying` is true
        if this operation may still reach recorded operations that ended long ago.
        """
        if not (end := blocked.end):
            return 0
        if self.end and not (self._is_committing and self.kind == "step"):
            return math.inf if self.end < end else 0

        if (backoff_ms := self._backoff_blocks_until(blocked) - now) > 0:
            return backoff_ms
        if self.may_be_over and not self.is_being_checked and not self.may_be_over():
            return 0
        if self.is_wait or self.may_be_over:
            return math.inf if self.began <= end.time else 0

        clock = self.clock
        if clock.read(now) >= end or not (is_replaying or self._may_catch_up(blocked, clock.running_since)):
            return 0
        left_ms = 0 if clock.jumps_to_real_time else end.time - clock.position.time
        return max(0, clock.runs_from + left_ms + 1 - now)

    @property
    def awaits_backoff(self) -> bool:
        """Whether a competitor's backoff blocks this operation, so that the task may be parked."""
        # Other kinds must not park. A replay would repeat a branch's own code, and the server fails a parked
        # task whose question has expired.
        may_park = self.is_blocked and self.kind in ("sleep", "event", "call")
        return may_park and any(competitor._backoff_blocks_until(self) for competitor in self.competitors())

    def record_outside_wait_end(self, stored: int, now: int) -> None:
        """Handles the end of a wait that was started outside the race.

        The library cannot see which branch awaits that wait. If a branch has no recorded operations and
        continues right after the wait ends, the library assumes that this branch was awaiting it.
        """
        clock = self.clock
        if self.kind == "branch" and clock.jumps_to_real_time and not self.children:
            self.clock = replace(
                clock, outside_end=max(stored, clock.position.time), runs_from=now + _START_GRACE_MS
            )

    def finish(self, now: int) -> int:
        """Marks the operation as ended, and returns the time on its clock, which goes into its record."""
        is_clock_running = self.kind == "step" or not (
            self.clock.follows_wait or self.clock.jumps_to_real_time
        )
        self._is_committing = is_clock_running and self.kind in _KINDS_WITH_FUNCTION
        self.end = self.position(now)
        return self.end.time

    def resume(self, now: int, *, has_waited: bool) -> None:
        """Restarts the clock from the position at which the operation was blocked."""
        end = self.end
        clock = self.clock
        self.end = None
        if not end:
            return

        runs_from = now if self.kind == "step" else now + _PAUSE_MS
        # The clock was only an estimate, or came from a record. Start a new clock at `end`.
        if not has_waited and (clock.jumps_to_real_time or self._is_restored):
            restarted = Clock.starting(end, runs_from, clock.timer_set_at)
            self.clock = replace(restarted, follows_wait=clock.follows_wait)
        elif self._is_committing:
            self.clock = replace(clock, position=clock.read(now), runs_from=max(now, clock.runs_from))
        elif not has_waited:
            self.clock = replace(clock, position=end, runs_from=max(runs_from, clock.runs_from))
        elif not self.is_wait:
            # A step's backoff has ended. The clock restarts without a pause, because a pause after each
            # backoff would slow the clock of a step that retries often.
            self.clock = Clock.starting(end, now, clock.timer_set_at)
        elif clock.has_waited and end.stored_ms <= clock.position.time:
            # The result had already arrived, so the clock does not pause. Otherwise the clock would stand
            # still while the branch works through a backlog of events.
            self.clock = replace(clock, follows_wait=True)
        else:
            is_tied = end.stored_ms < end.time and any(
                competitor.end and competitor.end.time == end.time for competitor in self.competitors()
            )
            runs_from = now + (_HEAD_START_MS if is_tied else _PAUSE_MS)
            restarted = Clock.starting(end, runs_from, clock.timer_set_at)
            self.clock = replace(restarted, has_waited=True, follows_wait=True)

    def leave(self, now: int) -> None:
        """Passes the clock to the enclosing operation, unless this operation was interrupted."""
        if not (parent := self.parent):
            return

        parent.children.discard(self)
        if not self.end or self.is_blocked:
            return
        if parent.kind == "race":
            parent.end = self.end

        self.resume(now, has_waited=self.is_wait)
        if self.kind == "step":
            self.clock = replace(self.clock, follows_wait=False)
        if parent.kind == "race" or self.clock.position.time >= parent.clock.position.time:
            parent.clock = self.clock

    def restore(self, record: Record) -> None:
        """Restores the end time of an operation that an earlier attempt finished. Such an operation wins every tie."""
        time = state_of(record).get("at", record.get("ended_ms", self.began))
        self.end = Position(time, 0)
        self.clock = Clock.starting(self.end, 0)
        self._is_restored = True
        # An `attempt` of 0 means that a retry copied the record from the original task. A timer that follows
        # the copied operation must count from real time, so the operation is not treated as a wait.
        self.is_wait &= bool(record.get("attempt"))

    def _may_catch_up(self, blocked: "RaceOperation", since: int) -> bool:
        """Returns whether the blocked competitor must wait for this operation's clock to catch up with real time.

        `since` is the real time since which this operation's code has been running.
        """
        # Suppose that this branch is late in handling an event from second 3, and the competitor starts a
        # sleep at second 5. The delay from before the sleep has not shortened the sleep, so the competitor
        # need not wait for this branch when the sleep ends.
        if self.clock.origin + _START_GRACE_MS < blocked.clock.timer_set_at:
            return False
        return blocked._is_timer or (blocked.end is not None and blocked.end.time < since)

    def _backoff_blocks_until(self, blocked: "RaceOperation") -> int:
        """Returns the real time until which this operation's backoff delays a blocked competitor, or 0."""
        backoff = self.backoff
        if not backoff or not blocked.end:
            return 0
        if backoff.at < blocked.end.time and self._may_catch_up(blocked, backoff.step_started_at):
            return backoff.until + blocked.end.time - backoff.at
        return 0

    def _innermost(self) -> Iterator["RaceOperation"]:
        if self.end or not self.children:
            yield self
        else:
            for operation in self.children:
                yield from operation._innermost()


def _earliest_start_ms(records: Records, key: str, now: int) -> int:
    """Returns the earliest start time of the finished or waiting operations inside a record, or else `now`."""
    for record in records.children_of(key):
        if is_finished(record) or record["status"] == "waiting":
            now = min(now, record.get("started_ms", now))
        elif record["kind"] in _KINDS_WITH_FUNCTION:
            now = _earliest_start_ms(records, record["key"], now)
    return now


def join_race(
    parent: RaceOperation | None, kind: str, key: str, records: Records, now: int
) -> RaceOperation | None:
    """Adds a starting operation to its race, or returns None if the operation is not in a race.

    A wait for the results of a `map` has the kind "call".
    """
    if not parent and kind != "race":
        return None

    record = records.get(key)
    if not parent:
        start = _earliest_start_ms(records, key, now)
        return RaceOperation(None, kind, key, Clock.starting(Position(start, start), now), now)

    clock = parent.clock
    if kind == "branch" and not records.children_of(key) and records.get(parent.key):
        clock = replace(Clock.starting(clock.position, now + _START_GRACE_MS), jumps_to_real_time=True)
    elif kind == "step" and record and record["status"] != "waiting" and not records.children_of(key):
        # The step was interrupted, for example by a crash. Set the clock to real time, so that the time since
        # the interruption counts as part of the step's duration.
        clock = Clock.starting(Position(now, now), now)

    operation = RaceOperation(parent, kind, key, clock, now)
    if is_finished(record) or (kind == "call" and record.get("status") == "failed"):
        operation.restore(record)
    elif "cancelled_after" in state_of(record):
        # The replay only sleeps here, until the operation is cancelled again as it was in the earlier attempt.
        operation.is_wait = False
    return operation
