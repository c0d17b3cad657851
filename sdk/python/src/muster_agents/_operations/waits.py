"""Waits for a time, and for steering messages."""

import asyncio
import calendar
import itertools
import math
import time
from collections.abc import AsyncGenerator

from .._attempt.attempt import Attempt
from .._replay.records import state_of
from .._replay.scope import Operation, Scope, Wait
from .._rest.api import path_of
from .._shared.errors import Fatal, MusterError
from .._shared.values import Duration, milliseconds, now_ms

_DAY_MS = 86_400_000
# A shorter sleep keeps its slot, and is worth no request unless it passes the deadline.
_SHORT_SLEEP_MS = 2_000


def _left_ms(deadline: str | None) -> float:
    """Rounded down to a second, since Python 3.10 does not read all of RFC 3339."""
    return (
        calendar.timegm(time.strptime(deadline[:19], "%Y-%m-%dT%H:%M:%S")) * 1000 - now_ms()
        if deadline
        else math.inf
    )


async def make_time(attempt: Attempt, ms: int) -> bool:
    """Moves a default deadline that a wait comes close to. Returns False if the client's own is in the way."""
    if ms + (_DAY_MS if ms > _SHORT_SLEEP_MS else 0) > _left_ms(attempt.task.get("deadline_at")):
        try:
            await attempt.send("renew", needs_ms=ms)
        except MusterError as error:
            if error.details.get("field") != "needs_ms":
                raise
            return False
    return True


async def wait_until(attempt: Attempt, scope: Scope, wait: Wait, ms_max: float = math.inf) -> None:
    """Returns after `ms_max` at the latest, unless the task is parked."""
    if wait.needs_new_attempt:
        await attempt.wait(scope, wait, lambda: False)
    is_over = asyncio.Event()

    def end() -> None:
        is_over.set()
        attempt.wake(scope)

    if (left_ms := (wait.until or 0) - now_ms()) > 0:
        timer = attempt.loop.call_later(min(left_ms, ms_max) / 1000, end)
        try:
            await attempt.wait(scope, wait, is_over.is_set)
        finally:
            timer.cancel()


async def sleep(attempt: Attempt, duration: Duration) -> None:
    ms = milliseconds(duration)
    # A sleep's key leaves out its duration, which is often computed from the clock.
    async with attempt.operation(Operation("sleep", "sleep", "", str(ms), "sleep")) as (scope, record):
        if record.get("status") == "completed":
            return
        if record.get("status") == "waiting":
            until = state_of(record)["until"]
        else:
            until = now_ms() + ms
            # In a race a sleep is a timeout, which need not end.
            if not await make_time(attempt, ms) and all(
                outer.operation.kind != "race" for outer in scope.path
            ):
                raise Fatal(f"a sleep of {ms} ms would end after the deadline that the task's caller has set")
            await attempt.begin(scope, {"state": {"until": until}})
        await wait_until(attempt, scope, Wait(until=until))
        attempt.replay.finish(scope, {"status": "completed"})


async def messages(attempt: Attempt, wait: bool) -> AsyncGenerator[str, None]:
    replay, outcomes, scope = attempt.replay, attempt.outcomes, attempt.scope()
    prefix = replay.next_key(scope, "messages")
    for key in (f"{prefix}/{number}" for number in itertools.count(1)):
        if recorded := replay.records.get(key):
            replay.show_message(recorded)
        while not replay.records.get(key):
            if scope.is_replaying and not wait:
                return
            outcomes.has_new_messages = False
            path = f"{path_of('tasks', attempt.task['id'])}/messages"
            steering = await attempt.api.request("GET", path, steering=True)
            attempt.raise_if_ended(scope)
            if message := next(
                (message for message in steering if message["id"] not in attempt.message_ids), None
            ):
                attempt.message_ids.add(message["id"])
                replay.take_message(scope, key, message["id"], message["content"])
            elif wait:
                await attempt.changed.until(lambda: attempt.has_ended or outcomes.has_new_messages)
                attempt.raise_if_ended(scope)
            else:
                return
        attempt.send_outbox()
        yield replay.records.get(key)["result"]
