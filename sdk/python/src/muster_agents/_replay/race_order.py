"""Decides in which order the branches of a race continue. This module does no I/O.

`task.race` runs several pieces of code, called *branches*, until one branch finishes. While the branches
wait, the task may be *parked*: it leaves its worker, and its handler is replayed later. The winner must not
depend on how soon that happens. The branches therefore continue in the order in which their waits ended, by
the server's timestamps. Each branch has a virtual *clock*, which shows the time that the branch has reached.

Suppose that a worker resumes this race at second 100:

    paid:      receive("paid"), stored at second 3;  step("ship")
    too_late:  sleep, which ends at second 15;       step("cancel")

Both waits are over, but `receive` ended first. Its branch therefore continues, with its clock set to
second 3. The clock advances while "ship" runs. The other branch continues only if that clock reaches second
15 before "ship" finishes.

The open operations in the other branches are called an operation's *competitors*. An operation is *blocked*
while a competitor may still end earlier. A *timer* is a sleep or the timeout of a wait.
docs/protocol/replay-contract.md gives the guarantees, and sdk/tests/races.json has test vectors.
"""

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from typing import NamedTuple

from .records import Record, Records, is_finished, state_of

# A branch's clock pauses for this long after a wait, so that the few milliseconds of code before the next
# operation cannot decide a close race.
_PAUSE_MS = 100
# Two branches tie if each begins a wait whose result has already arrived. One branch is chosen to continue
# first, and its virtual clock pauses for this long. The pause lets that branch finish before the other branch
# continues.
_HEAD_START_MS = 2_000
# A branch often runs a little code before it begins a wait. If that code takes no longer than this, its
# duration is ignored. The wait then counts as having begun when the branch's virtual clock was last set.
_START_GRACE_MS = 1_000
# These kinds of operation run the application's code. All other kinds only wait.
_KINDS_WITH_FUNCTION = ("step", "branch", "race")


class Position(NamedTuple):
    """The position of an event in the time order of a race."""

    time: int
    # The next two fields break ties between equal times. `stored_ms` is the server's time for the end of the
    # branch's last wait. `event_number` is the number of the event that the wait received.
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
    # The clock's time when it was last set, either by the end of a wait or from a record.
    origin: int
    # The real time since which the branch's code has been running.
    running_since: int
    # If the branch's last wait was a timer, the real time at which that timer was set. Otherwise 0.
    timer_set_at: int
    # Whether the clock jumps to real time at `runs_from`. A replay sets this when no record shows how far the
    # branch got, because the branch's virtual time is then unknown.
    jumps_to_real_time: bool = False
    has_waited: bool = False
    # Whether no step or race has begun since the last wait.
    follows_wait: bool = False
    # The branch may be awaiting an operation that began outside the race. This is the time at which that
    # operation ended. It is used only if `jumps_to_real_time` is true.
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
            # The branch's clock may be behind real time, but a step or a nested race works in real time.
            # Clear `follows_wait`, so that a sleep or timeout inside it counts from real time too.
            self.clock = replace(clock, follows_wait=False)

        reached = clock.read(now).time
        # A wait cannot end before this time, even if its event was stored earlier.
        self.began = reached if reached - clock.position.time > _START_GRACE_MS else clock.position.time

        # The operation's place in the race's time order, once that is known. For a wait, this is when the
        # wait ends. For a step that is about to run, it is when the step starts.
        self.end: Position | None = None
        # Whether the operation is ready to continue, but must first let earlier competitors continue.
        self.is_blocked = False
        # A function that returns whether the operation's wait may be over. It is None while the operation is
        # not waiting.
        self.may_be_over: Callable[[], object] | None = None
        # The real time of the last request to the server about this wait, and whether that request is in flight.
        self.checked_at = 0
        self.is_being_checked = False
        self.backoff: Backoff | None = None
        self._is_timer = False
        self._is_restored = False
        # Whether the operation's code has returned, and its record is being stored. The clock keeps running
        # in the meantime.
        self._is_committing = False

        if parent:
            parent.children.add(self)

    def wait_end_position(self, stored: int, number: int = 0) -> Position:
        """Returns the place in the race's time order at which this wait ends.

        `stored` is the server's time for the wait's result. A wait never ends before it began, even if the
        result was stored earlier.
        """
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
        # Remember when the timer was set, unless the timer directly follows another wait. Such a timer counts
        # from the end of that wait, so `timer_set_at` stays unchanged.
        if self.is_wait and not (self._is_timer and self.clock.follows_wait):
            self.clock = replace(self.clock, timer_set_at=timer_set_at or 0)

    def timer_start(self, now: int) -> int:
        """Returns the time from which a new sleep or timeout counts. This is normally `now`.

        If the sleep or timeout directly follows a wait, it counts from the end of that wait instead. For
        example, an event arrives at second 3, and the worker resumes the task at second 100. A sleep right
        after the event counts from second 3.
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
        # The server's notice that a wait has ended can arrive late. So a wait that could have ended first
        # blocks the other branch until the server has been asked about it.
        if self.is_wait or self.may_be_over:
            return math.inf if self.began <= end.time else 0

        clock = self.clock
        if clock.read(now) >= end or not (is_replaying or self._may_catch_up(blocked, clock.running_since)):
            return 0
        left_ms = 0 if clock.jumps_to_real_time else end.time - clock.position.time
        return max(0, clock.runs_from + left_ms + 1 - now)

    @property
    def awaits_backoff(self) -> bool:
        """Whether this operation is only waiting for another branch's failed step to be tried again.

        If so, the task may be parked until then.
        """
        # Allow parking only if the blocked operation is a sleep, a wait for an event, or a call. If it is a
        # step or a branch, the replay after parking would run the branch's code again. If it is a question
        # that has expired, the server would fail the parked task.
        may_park = self.is_blocked and self.kind in ("sleep", "event", "call")
        return may_park and any(competitor._backoff_blocks_until(self) for competitor in self.competitors())

    @property
    def is_silent_branch(self) -> bool:
        """Whether this is a restored branch without operations, which may be awaiting a wait outside the race."""
        return self.kind == "branch" and self.clock.jumps_to_real_time and not self.children

    def record_outside_wait_end(self, stored: int, now: int) -> None:
        """Handles the end of a wait that was started outside the race.

        One of the branches may be awaiting that wait, but the library cannot see which. So it guesses: a
        branch was awaiting the wait if the branch has no recorded operations and continues right after the
        wait ends.
        """
        clock = self.clock
        if self.is_silent_branch:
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
        # A clock that was estimated, or restored from a record, has not measured the time in this attempt.
        # Replace such a clock with a new one that starts at `end`.
        if not has_waited and (clock.jumps_to_real_time or self._is_restored):
            restarted = Clock.starting(end, runs_from, clock.timer_set_at)
            self.clock = replace(restarted, follows_wait=clock.follows_wait)
        elif self._is_committing:
            self.clock = replace(clock, position=clock.read(now), runs_from=max(now, clock.runs_from))
        elif not has_waited:
            self.clock = replace(clock, position=end, runs_from=max(runs_from, clock.runs_from))
        elif not self.is_wait:
            # The delay between two tries of a step has ended. Restart the clock without the usual pause.
            # Otherwise, a step that retries often would collect many pauses, and its clock would fall behind.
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
        """Removes the operation from its race.

        If the operation ended normally, the enclosing operation continues with this operation's clock.
        """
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
        """Returns whether `blocked`, an operation in another branch, must wait for this operation.

        This operation's virtual clock may be behind real time. If this function returns True, `blocked` waits
        while that clock catches up. `since` is the real time at which this operation's code began to run.
        """
        # Do not delay a timer that was set when this branch was already behind. For example, this branch is
        # late in handling an event from second 3, and the other branch starts a sleep at second 5. The sleep
        # has run for its full length in real time, so it may end without waiting for this branch.
        if self.clock.origin + _START_GRACE_MS < blocked.clock.timer_set_at:
            return False
        # A timer must not win only because the task resumed late. Nor must a result that arrived before this
        # code began to run. A result that arrived later competes in real time, and continues at once.
        return blocked._is_timer or (blocked.end is not None and blocked.end.time < since)

    def _backoff_blocks_until(self, blocked: "RaceOperation") -> int:
        """Returns the real time until which `blocked` must wait for this step's next try, or 0 if it need not
        wait.
        """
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
        # the interruption counts as part of the step's duration. A shutdown must not decide the race, so it
        # leaves the step's starting time in the record.
        start = state_of(record).get("at", now) if record["status"] == "running" else now
        clock = Clock.starting(Position(start, start), now)

    operation = RaceOperation(parent, kind, key, clock, now)
    if is_finished(record) or (kind == "call" and record.get("status") == "failed"):
        operation.restore(record)
    elif "cancelled_after" in state_of(record):
        # An earlier attempt cancelled this operation. The replay only sleeps here until the handler cancels
        # it again, so it does not count as a wait in the race.
        operation.is_wait = False
    return operation
