"""Implements `task.sleep` and `task.messages`.

`task.messages` yields *steering messages*, which users send to a running task. During a long wait the task
may be *parked*: it leaves the worker, and its handler is replayed later. Sleeps and messages are recorded on
the server, so that the replay continues where the task left off.

The `await_turn_*` calls matter only inside `task.race`. They delay a branch of the race until no other branch
can finish earlier.
"""

import asyncio
import dataclasses
import itertools
import math
from collections.abc import AsyncGenerator
from contextlib import suppress

from .._attempt.attempt import Attempt
from .._replay.race_order import RaceOperation
from .._replay.records import Record, state_of
from .._replay.scope import Operation, Scope, Wait
from .._rest.api import path_of
from .._shared.errors import MusterError, library_fatal
from .._shared.values import Duration, Object, milliseconds, timestamp_ms
from .race_waits import await_turn, await_turn_for_timer, timer_start
from .rejections import raise_if_rejected, record_rejection

_DAY_MS = 86_400_000
# A wait counts as long if it lasts longer than this. For a long wait, the task's deadline is extended so that
# a day remains after the wait. A shorter wait keeps the task on the worker, and the deadline is extended only
# if the wait would end after it.
_SHORT_SLEEP_MS = 2_000


async def extend_deadline(attempt: Attempt, ms: int) -> bool:
    """Asks the server to extend the task's deadline, if a wait of `ms` would end near or after the deadline.

    Only a default deadline can be extended. Returns False if the client has set a deadline that does not
    allow the wait.
    """
    deadline = attempt.task.get("deadline_at")
    margin_ms = _DAY_MS if ms > _SHORT_SLEEP_MS else 0
    if deadline and ms + margin_ms > timestamp_ms(deadline) - attempt.replay.now():
        try:
            await attempt.send("renew", needs_ms=ms)
        except MusterError as error:
            if error.details.get("field") != "needs_ms":
                raise
            return False
    return True


def is_stalled(attempt: Attempt) -> bool:
    """Returns whether the task has finished no step for a week. `RetryLater` then extends its deadline no more."""
    records = attempt.replay.records.all()
    ends = [record.get("ended_ms", 0) for record in records if record.get("status") == "completed"]
    return max([timestamp_ms(attempt.task["created_at"]), *ends]) < attempt.replay.now() - 7 * _DAY_MS


async def extend_deadline_for_retry(attempt: Attempt, record: Record) -> None:
    """Extends the deadline for a wait that a retry has inherited from the original task.

    The original task extended its own deadline for this wait, but a retry starts with a new deadline.
    """
    # A copied record has the attempt number 0.
    if not record.get("attempt") and (left_ms := state_of(record).get("until", 0) - attempt.replay.now()) > 0:
        await extend_deadline(attempt, left_ms)


async def wait_until(attempt: Attempt, scope: Scope, wait: Wait, ms_max: float = math.inf) -> None:
    """Waits until the time `wait.until`.

    While the task stays on this worker, the wait lasts at most `ms_max`. That limit does not apply if the
    task is parked.
    """
    if wait.needs_new_attempt:
        # The supervisor parks the task, so this returns only if the worker keeps the task.
        await attempt.wait(scope, wait, attempt.keeping.thawed.done)
        wait = dataclasses.replace(wait, needs_new_attempt=False)
    is_over = asyncio.Event()

    def end() -> None:
        is_over.set()
        attempt.wake(scope)

    until = wait.until or 0
    thawed = attempt.keeping.thawed

    def has_ended() -> bool:
        return is_over.is_set() or attempt.replay.now() >= until or (wait.is_for_capacity and thawed.done())

    if (left_ms := until - attempt.replay.now()) > 0:
        timer = attempt.loop.call_later(min(left_ms, ms_max) / 1000, end)
        try:
            await attempt.wait(scope, wait, has_ended)
        finally:
            timer.cancel()


async def sleep(attempt: Attempt, duration: Duration) -> None:
    ms = milliseconds(duration)
    # The key that identifies a sleep's record does not include the duration. Handlers often compute the
    # duration from the current time, so it would differ in a replay.
    async with attempt.operation(Operation("sleep", "sleep", "", str(ms), "sleep")) as (scope, record):
        raise_if_rejected(attempt, scope, record)
        if record.get("status") == "completed":
            return
        if record.get("status") == "waiting":
            until = state_of(record)["until"]
            await extend_deadline_for_retry(attempt, record)
        else:
            until = timer_start(attempt, scope) + ms
            # A sleep in a race usually serves as a timeout, and another branch may win first. Such a sleep is
            # therefore allowed to end after the task's deadline.
            is_in_race = any(outer.operation.kind == "race" for outer in scope.path)
            if not await extend_deadline(attempt, ms) and not is_in_race:
                # Do not reword this message. A handler may pass it to a step or a call, and a replay with
                # different text would not match that record.
                error = library_fatal(
                    f"a sleep of {ms} ms would end after the deadline that the task's caller has set",
                    client_fault=True,
                )
                record_rejection(attempt, scope, error, {})
                raise error
            await attempt.begin(scope, {"state": {"until": until}})
        await wait_until(attempt, scope, Wait(until=until))
        await await_turn_for_timer(attempt, scope, until)
        attempt.replay.finish(scope, {"status": "completed"})


def _is_behind_earlier_attempt(attempt: Attempt, scope: Scope) -> bool:
    """A restart of the stream removes the marks, so the records of this task's earlier attempts count too."""
    ahead = attempt.replay.recorded_path_of(scope).skipped_effects()
    return scope.is_replaying or any(
        record["attempt"] and record["status"] == "completed" for record in ahead
    )


async def messages(attempt: Attempt, wait: bool) -> AsyncGenerator[str, None]:
    replay = attempt.replay
    scope = attempt.scope()
    prefix = replay.next_key(scope, "messages")

    for key in (f"{prefix}/{number}" for number in itertools.count(1)):
        # Inside a race, register this wait, so that it is ordered against the waits of the other branches.
        outer = scope.race_operation
        race_operation = outer and RaceOperation(outer, "message", key, outer.clock, replay.now())
        try:
            if recorded := replay.records.get(key):
                replay.send_message_part(recorded)
                if race_operation:
                    race_operation.restore(recorded)
            # An earlier attempt passed this point and found no message, so the replay must find none either.
            elif not wait and _is_behind_earlier_attempt(attempt, scope):
                return
            while not replay.records.get(key):
                seen_notifications = attempt.outcomes.message_notifications
                if await _consume_message(attempt, scope, key, race_operation, wait):
                    continue
                if not wait:
                    return
                await _listen(attempt, scope, race_operation, seen_notifications)
        finally:
            if race_operation:
                race_operation.leave(replay.now())
                attempt.changed.notify()
        attempt.send_outbox()
        yield replay.records.get(key)["result"]


async def unread_messages(attempt: Attempt) -> list[Object]:
    """Returns the steering messages that the task has not consumed yet, oldest first."""
    path = f"{path_of('tasks', attempt.task['id'])}/messages"
    steering = await attempt.api.request("GET", path, steering=True)
    if any(message["id"] not in attempt.message_ids for message in steering):
        # A framework integration marks a message as consumed by writing the message to a step's output. The
        # replay may not have reached that step yet, so search the output of all records.
        attempt.message_ids.update(
            part["id"]
            for record in attempt.replay.records.all()
            if record.get("status") == "completed"
            for part in record.get("output", ())
            if part["type"] == "message"
        )
    return [message for message in steering if message["id"] not in attempt.message_ids]


async def warn_of_late_messages(attempt: Attempt) -> None:
    """Warns if a steering message has stayed unread. In a conversation, it becomes the next turn instead."""
    may_have_message = attempt.has_steered_agent or attempt.outcomes.message_notifications > 0
    if not may_have_message or attempt.task.get("conversation_id"):
        return

    # The handler has finished, so a failed check must not fail the task.
    with suppress(MusterError):
        if await unread_messages(attempt):
            attempt.warn("message_unread")


async def _consume_message(
    attempt: Attempt, scope: Scope, key: str, race_operation: RaceOperation | None, is_listener: bool
) -> bool:
    """Consumes the oldest unread message. Returns False if there is none."""
    if is_listener:
        attempt.outcomes.message_readers += 1
    try:
        message = next(iter(await unread_messages(attempt)), None)
        attempt.raise_if_ended(scope)
        if not message:
            return False
        end = race_operation and race_operation.wait_end_position(timestamp_ms(message["inserted_at"]))
        if race_operation and end:
            await await_turn(attempt, scope, race_operation, end)
            if message["id"] in attempt.message_ids:
                # Another listener has consumed the message in the meantime.
                race_operation.end = None
                return True
        attempt.message_ids.add(message["id"])
        attempt.replay.consume_message(
            scope, key, message["id"], message["content"], end.time if end else None
        )
        return True
    finally:
        if is_listener:
            attempt.outcomes.message_readers -= 1
            attempt.changed.notify()


async def _listen(
    attempt: Attempt, scope: Scope, race_operation: RaceOperation | None, seen_notifications: int
) -> None:
    def is_notified() -> bool:
        return attempt.outcomes.message_notifications != seen_notifications

    attempt.replay.listening.append(scope)
    if race_operation:
        race_operation.may_be_over = is_notified
    try:
        await attempt.changed.until(lambda: attempt.has_ended or scope.is_aborted or is_notified())
    finally:
        attempt.replay.listening.remove(scope)
        if race_operation:
            race_operation.may_be_over = None
    attempt.raise_if_ended(scope)
