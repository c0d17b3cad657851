"""Blocks an operation in a race until no other branch can have come first.

The operations of the other branches are its competitors. _replay/race_order.py has the rules and an example.
"""

import asyncio

from .._attempt.attempt import Attempt, log
from .._replay.contenders import Contender, Position
from .._replay.scope import Scope
from .._shared.errors import MusterError


def timer_start(attempt: Attempt, scope: Scope) -> int:
    """Returns the time from which a new sleep or timeout counts."""
    now = attempt.replay.now()
    return scope.contender.timer_start(now) if scope.contender and not scope.is_restored else now


async def order_outcome(attempt: Attempt, scope: Scope, stored: int | None, number: int = 0) -> None:
    """Waits for the branch's turn before a wait returns its result.

    `stored` is the time at which the server stored the result, or None if the server did not report one.
    """
    if contender := scope.contender:
        end = contender.position_of(attempt.replay.now() if stored is None else stored, number)
        await hold(attempt, scope, contender, end)
    elif scope.is_restored:
        scope.stored_end = stored


async def order_timer(attempt: Attempt, scope: Scope, until: int) -> None:
    """Waits for the branch's turn before a sleep, a timeout or a backoff ends."""
    if contender := scope.contender:
        await hold(attempt, scope, contender, contender.position_of(until), is_timer=True)
    elif scope.is_restored:
        scope.stored_end = until


async def order_step(attempt: Attempt, scope: Scope) -> None:
    """Waits for the branch's turn before a step's function is called."""
    if contender := scope.contender:
        await hold(attempt, scope, contender, contender.position(attempt.replay.now()), is_start=True)
        contender.resume(attempt.replay.now(), has_waited=False)
        attempt.changed.notify()


async def order_branch(attempt: Attempt, scope: Scope) -> None:
    """Waits for the branch's turn before it wins the race."""
    if contender := scope.contender:
        await hold(attempt, scope, contender, contender.position(attempt.replay.now()))


async def hold(
    attempt: Attempt,
    scope: Scope,
    contender: Contender,
    end: Position,
    *,
    is_timer: bool = False,
    is_start: bool = False,
) -> None:
    """Blocks the operation until no competitor can end before the position `end`."""
    contender.hold(end, scope.started_ms if is_timer else None)
    attempt.changed.notify()
    known_until = min(end.time, attempt.replay.now())

    while True:
        attempt.raise_if_ended(scope)
        if ms := _delay_ms(attempt, contender, is_start):
            await attempt.changed.wait(None if ms == float("inf") else ms / 1000)
            continue
        # A request before every step would cost too much, and only the end of a wait or a branch decides the race.
        if is_start:
            break
        stale = [rival for rival in contender.rivals() if rival.has_news and rival.checked_at < known_until]
        if not stale:
            break
        await _check(attempt, stale)
    contender.is_held = False


def _delay_ms(attempt: Attempt, contender: Contender, is_start: bool) -> float:
    replay = attempt.replay
    for rival in contender.rivals():
        scope = replay.contending.get(rival)
        # The competitor cannot begin its wait until a step outside the race stops writing, which may take
        # long.
        if is_start and scope and not rival.end and not replay.may_commit(scope):
            continue
        if ms := rival.delay_ms(contender, replay.now(), is_replaying=_is_replaying(attempt, rival)):
            if scope and rival.has_news:
                # The competitor is woken, because its timer fires late if the machine was suspended.
                attempt.wake(scope)
            return ms
    return 0


def _is_replaying(attempt: Attempt, rival: Contender) -> bool:
    """Returns whether the competitor has yet to reach recorded operations, which may have ended long ago."""
    replay = attempt.replay
    return rival.clock.jumps or any(
        record["kind"] != "message"
        and record["status"] != "withdrawn"
        and not replay.has_reached(record["key"])
        for record in replay.records.inside(rival.key)
    )


async def _check(attempt: Attempt, rivals: list[Contender]) -> None:
    """Asks the server about the competitors' waits, because a notification may be lost or still in transit."""
    replay = attempt.replay
    asked = []
    for rival in rivals:
        rival.checked_at = replay.now()
        scope = replay.contending.get(rival)
        wait = scope.wait if scope else None
        if not wait:
            attempt.outcomes.note_messages()
        elif wait.event is not None:
            attempt.wake(*attempt.inboxes.note_news(wait.event))
        elif wait.question or wait.children:
            rival.is_being_checked = True
            asked.append(rival)

    try:
        if asked:
            await attempt.outcomes.refresh()
    except MusterError as error:
        log.warning("task %s: cannot read the step records: %s", attempt.task["id"], error)
        attempt.end("lost")
    except asyncio.CancelledError:
        for rival in asked:
            rival.checked_at = 0
        raise
    finally:
        for rival in asked:
            rival.is_being_checked = False
        attempt.changed.notify()
