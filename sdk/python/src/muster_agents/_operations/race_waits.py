"""Makes the branches of a race continue in time order.

`task.race` runs several branches until one finishes. If a worker resumes the task late, the waits of several
branches may already be over. The branch whose wait ended first must then continue first.

The operations in the other branches are called an operation's *competitors*. The functions here block an
operation until it is its *turn*, which means that no competitor can still end earlier. _replay/race_order.py
has the rules and an example.
"""

import asyncio
import math

from .._attempt.attempt import Attempt, log
from .._replay.race_order import Position, RaceOperation
from .._replay.scope import Scope
from .._shared.errors import MusterError


def timer_start(attempt: Attempt, scope: Scope) -> int:
    """Returns the time from which a new sleep or timeout counts."""
    now = attempt.replay.now()
    return scope.race_operation.timer_start(now) if scope.race_operation and not scope.is_restored else now


async def await_turn_for_outcome(attempt: Attempt, scope: Scope, stored_ms: int, number: int = 0) -> None:
    """Holds back the result of a finished wait until it is this branch's turn.

    `stored_ms` is the time at which the server stored the result.
    """
    if race_operation := scope.race_operation:
        end = race_operation.wait_end_position(stored_ms, number)
        await await_turn(attempt, scope, race_operation, end)
    elif scope.is_restored:
        # This wait began outside any race, but a branch of a race may be awaiting it. Keep the time at which
        # the wait ended, so that the branch's clock can be set to that time.
        scope.stored_end = stored_ms


async def await_turn_for_timer(attempt: Attempt, scope: Scope, until: int) -> None:
    """Waits for the branch's turn before a sleep, a timeout or a backoff ends."""
    if race_operation := scope.race_operation:
        await await_turn(
            attempt, scope, race_operation, race_operation.wait_end_position(until), is_timer=True
        )
    elif scope.is_restored:
        scope.stored_end = until


async def await_turn_for_step(attempt: Attempt, scope: Scope) -> None:
    """Waits for the branch's turn before a step's function is called."""
    if race_operation := scope.race_operation:
        await await_turn(
            attempt, scope, race_operation, race_operation.position(attempt.replay.now()), is_start=True
        )
        race_operation.resume(attempt.replay.now(), has_waited=False)
        attempt.changed.notify()


async def await_turn_to_win(attempt: Attempt, scope: Scope) -> None:
    """Waits for the branch's turn before it wins the race."""
    if race_operation := scope.race_operation:
        await await_turn(attempt, scope, race_operation, race_operation.position(attempt.replay.now()))


async def await_turn(
    attempt: Attempt,
    scope: Scope,
    race_operation: RaceOperation,
    end: Position,
    *,
    is_timer: bool = False,
    is_start: bool = False,
) -> None:
    """Blocks the operation until no competitor can end before the position `end`."""
    race_operation.block(end, scope.started_ms if is_timer else None)
    attempt.changed.notify()
    known_until = min(end.time, attempt.replay.now())

    while True:
        attempt.raise_if_ended(scope)
        if ms := _delay_ms(attempt, race_operation, is_start):
            await attempt.changed.wait(None if ms == math.inf else ms / 1000)
            continue
        # A step that is about to start does not ask the server about the other branches. A request before
        # every step would be too slow. It is also unnecessary, because the winner is decided only when a wait
        # or a branch ends.
        if is_start:
            break
        # Find the waiting competitors whose status is out of date. One of them may have finished waiting
        # before this operation did, so ask the server about them.
        stale = [
            competitor
            for competitor in race_operation.competitors()
            if competitor.may_be_over and competitor.checked_at < known_until
        ]
        if not stale:
            break
        await _refresh_waits(attempt, stale)
    race_operation.is_blocked = False


def _delay_ms(attempt: Attempt, race_operation: RaceOperation, is_start: bool) -> float:
    replay = attempt.replay
    for competitor in race_operation.competitors():
        scope = replay.scopes_in_races.get(competitor)
        # A competitor may be unable to begin its wait until a step outside the race has finished writing
        # output. That can take a long time. So if this operation only wants to start a step, it does not wait
        # for such a competitor.
        if is_start and scope and not competitor.end and not replay.may_commit(scope):
            continue
        if competitor.is_silent_branch and not competitor.end and _outside_wait_may_be_over(attempt):
            return math.inf
        if ms := competitor.delay_ms(
            race_operation, replay.now(), is_replaying=_is_replaying(attempt, competitor)
        ):
            if scope and competitor.may_be_over:
                # Wake the competitor, so that it checks whether its wait is over. We cannot rely on the
                # competitor's timer, because timers fire late after the machine was suspended.
                attempt.wake(scope)
            return ms
    return 0


def _outside_wait_may_be_over(attempt: Attempt) -> bool:
    """Returns whether a restored wait outside any race is fetching its event, or storing its end."""
    replay = attempt.replay
    return any(
        scope.operation.kind == "event" or scope.stored_end is not None
        for scope in replay.working
        if scope.is_restored and scope.operation.kind != "step"
        if not scope.race_operation and replay.may_commit(scope)
    )


def _is_replaying(attempt: Attempt, competitor: RaceOperation) -> bool:
    """Returns whether the competitor is still replaying.

    If so, it may yet reach a recorded operation that ended long ago, and so turn out to be ahead in the race.
    """
    replay = attempt.replay
    return competitor.clock.jumps_to_real_time or any(
        record["kind"] != "message"
        and record["status"] != "withdrawn"
        and not replay.has_reached(record["key"])
        for record in replay.records.children_of(competitor.key)
    )


async def _refresh_waits(attempt: Attempt, competitors: list[RaceOperation]) -> None:
    """Asks the server about the competitors' waits, because a notification may be lost or still in transit."""
    replay = attempt.replay
    refreshing = []
    for competitor in competitors:
        competitor.checked_at = replay.now()
        scope = replay.scopes_in_races.get(competitor)
        wait = scope.wait if scope else None
        if not wait:
            attempt.outcomes.on_message_notification()
        elif wait.event is not None:
            attempt.wake(*attempt.event_queues.mark_stale(wait.event))
        elif wait.question or wait.children:
            competitor.is_being_checked = True
            refreshing.append(competitor)

    try:
        if refreshing:
            await attempt.outcomes.refresh()
    except MusterError as error:
        log.warning("task %s: cannot read the step records: %s", attempt.task["id"], error)
        attempt.end("lost")
    except asyncio.CancelledError:
        for competitor in refreshing:
            competitor.checked_at = 0
        raise
    finally:
        for competitor in refreshing:
            competitor.is_being_checked = False
        attempt.changed.notify()
