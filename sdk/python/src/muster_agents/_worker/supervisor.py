"""Runs a handler, watches it, and tells the server how the attempt ended.

The task may complete or fail. It may be *released*, which puts it back into the queue. Or it may be *parked*,
which gives it back to the server until something that it waits for happens.

Parking frees the task's place on the worker (its *slot*), but the handler must later be replayed. To avoid
that cost for short waits, a waiting task first *lingers*: it keeps its slot for a short time.
"""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from typing import Any

from .._attempt import going_on
from .._attempt.abandoned_calls import warn_of_abandoned_calls
from .._attempt.attempt import Attempt, log
from .._attempt.endless_retries import warn_if_retrying_for_days
from .._attempt.own_timeouts import warn_of_own_timeouts
from .._attempt.step_restarts import warn_of_restarts
from .._operations.handover import has_running_step, is_handing_over
from .._operations.meters import check_budget
from .._operations.states import send_states
from .._operations.waits import extend_deadline, warn_of_late_messages
from .._replay.records import Record, state_of
from .._replay.scope import Wait
from .._shared.encoding import checked_json
from .._shared.errors import Fatal, MusterError, Retry, RetryLater, TimedOut, describe_error, describe_failure
from .logging import capture_logging

# How long a waiting task keeps its slot, because a quick answer then saves a replay.
_LINGER_MS = 2_000
# A task with many step records is expensive to replay, so it stays on the worker for longer while it waits.
# It gets one extra `_LINGER_MS` for each `_RECORDS_PER_LINGER` records, up to a total of one minute.
_RECORDS_PER_LINGER = 200
_LINGERS_MAX = 30
# The shortest time that a waiting task stays on the worker. When several branches start together, this gives
# all of them time to reach their operations before the task is parked.
_SHORT_LINGER_MS = 20
# A task that has too many open children cannot create another. The task is parked, and tries again after this
# long. It has to poll because the server wakes a task only for children that the task is waiting for, and
# this task is not waiting for its existing children.
_CHILD_LIMIT_POLL_MS = 5_000
# When a task is parked to free its slot for its child, the task sleeps for this long, multiplied by its
# attempt number. Otherwise, the task would take the slot again before the child could start.
_YIELD_MS_PER_ATTEMPT = 1_000
_YIELD_MS_MAX = 30_000
_DELAY_MS_MAX = 30 * 86_400_000


async def supervise(
    attempt: Attempt,
    handler: Callable[[], Awaitable[Any]],
    timeout_ms: int | None = None,
    begin: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """`begin` waits until the handler may begin, and then sets `has_started` in the attempt's `stop`."""
    capture_logging()
    try:
        await attempt.load()
    except MusterError as error:
        log.warning("task %s: cannot read the step records: %s", attempt.task["id"], error)
        attempt.end("lost")
    attempt.spawn(attempt.send_chunks())

    running = asyncio.create_task(_run_handler(attempt, handler, begin))
    attempt.stop.handler = running
    running.add_done_callback(lambda _: attempt.changed.notify())

    timeouts: list[TimedOut] = []
    timer = None
    if timeout_ms:
        timer = attempt.loop.call_later(timeout_ms / 1000, _time_out, attempt, timeout_ms, timeouts)
        attempt.stop.timeout_at = time.monotonic() + timeout_ms / 1000

    try:
        waits = await _await_outcome(attempt, running)
        if any(wait.needs_new_worker for wait in waits):
            attempt.end("shutdown")
        elif waits:
            warn_of_restarts(attempt)
            warn_of_own_timeouts(attempt, min(_timers_ms(attempt, waits), default=math.inf))
        was_stopped = attempt.has_ended
        # These values are read first, because ending the attempt ends its listeners and its waits.
        is_listening = bool(attempt.replay.listening)
        is_blocking = attempt.children.are_blocked
        attempt.end("parked" if waits else None)
        await attempt.stop_reports.announce()
        await attempt.unstopped_steps.warn_before_next_attempt()

        if timeouts:
            await _fail(attempt, timeouts[0])
        elif attempt.sleep_ms:
            await _flush(attempt)
            await attempt.send("release", wake_at_first=True, sleep_ms=attempt.sleep_ms)
        elif was_stopped:
            await _flush(attempt)
            await attempt.send("release", delay_ms=0, reason="the worker is shutting down")
        elif waits:
            await _park(attempt, waits, is_listening, is_blocking)
        elif running.cancelled():
            await _fail(attempt, RuntimeError("the handler raised CancelledError"))
        elif failure := running.exception():
            await _fail(attempt, failure)
        else:
            await _complete(attempt, running.result())
    except Exception as error:
        _log_failure(attempt, error)
        await attempt.flush()
        await attempt.send("fail", error=describe_error(error), retry=False)
    finally:
        attempt.close()
        if timer:
            timer.cancel()
        attempt.end("shutdown")


async def _run_handler(
    attempt: Attempt, handler: Callable[[], Awaitable[Any]], begin: Callable[[], Awaitable[None]] | None
) -> Any:
    if begin:
        await begin()
    attempt.stop.has_started = True
    attempt.raise_if_ended()
    try:
        # Skip this budget check in a replay, because a replay may have nothing new to pay for.
        if not len(attempt.replay.records):
            await check_budget(attempt, attempt.replay.root)
        output = await attempt.run_in(attempt.replay.root, handler)
    except Exception:
        attempt.is_failing = True
        if not attempt.has_ended:
            raise
        log.exception("task %s: the handler failed after it was cancelled or parked", attempt.task["id"])
        return None

    if attempt.has_ended:
        log.warning(
            "task %s: the handler continued after the task was cancelled or parked, so its result is "
            "ignored. Do not suppress CancelledError.",
            attempt.task["id"],
        )
    return output


def timeout_error(ms: int) -> TimedOut:
    return TimedOut(f"the handler took longer than {ms / 1000:g} seconds")


def _time_out(attempt: Attempt, ms: int, timeouts: list[TimedOut]) -> None:
    if attempt.has_ended:
        return
    if not attempt.stop.has_started:
        return attempt.end("lost")

    error = timeout_error(ms)
    timeouts.append(error)
    for scope in attempt.replay.working:
        # The step has been matched to a record (`key`), and has not ended yet (`order`).
        if scope.operation.kind == "step" and scope.key and scope.order is None and not scope.is_held:
            attempt.replay.record_failure(scope, error, {"error": describe_error(error)})
    attempt.end("timed_out")


async def _await_outcome(attempt: Attempt, running: asyncio.Task[Any]) -> list[Wait]:
    """Waits until the handler is done or must stop. If the task should be parked, returns what it waits for."""
    replay = attempt.replay
    # The handler may end while other branches still have steps running. Wait for those steps, so that their
    # results are stored. Otherwise, the task's next try would repeat them.
    while not attempt.has_ended and (not running.done() or replay.working):
        # The task is idle, and may be parked, in any of three cases. (1) All of its operations are waiting.
        # (2) The only work left is in a race, which is waiting to retry a failed step. (3) The task is only
        # listening for user messages, and must leave the worker because a child needs the slot or the worker
        # is shutting down.
        is_idle = replay.is_waiting or (
            not running.done() and (_awaits_backoff(attempt) or _only_listens_while_blocking(attempt))
        )
        if not is_idle or attempt.children.is_sending or attempt.outcomes.message_readers:
            await attempt.changed.wait()
        elif not await _linger(attempt) and not running.done():
            return replay.waits
    return []


def _awaits_backoff(attempt: Attempt) -> bool:
    working = attempt.replay.working
    return bool(working) and all(
        scope.race_operation and scope.race_operation.awaits_backoff for scope in working
    )


def _only_listens_while_blocking(attempt: Attempt) -> bool:
    """Returns whether the task should leave the worker although it is listening for steering messages.

    The task should leave if a child needs the slot or the worker is shutting down. However, the task stays
    while it runs any other code. It also stays if the listener is inside a step, because parking would make
    that step repeat its other work.
    """
    replay = attempt.replay
    return (attempt.children.are_blocked or is_handing_over(attempt)) and all(
        scope.operation.kind != "step" and scope in replay.listening for scope in replay.working
    )


def _timers_ms(attempt: Attempt, waits: list[Wait]) -> list[int]:
    now = attempt.replay.now()
    return [wait.until - now for wait in waits if wait.until is not None]


def _as_delay(ms: float) -> int:
    return round(max(0, min(ms, _DELAY_MS_MAX)))


async def _linger(attempt: Attempt) -> bool:
    """Keeps a waiting task in its slot for a while. Returns whether anything happened in that time."""
    changed = attempt.changed
    count = attempt.changed.count

    async def has_changed(ms: int) -> bool:
        return await changed.wait(ms / 1000) or changed.count != count

    def is_polling() -> bool:
        return any(ms <= _LINGER_MS for ms in _timers_ms(attempt, attempt.replay.waits))

    if is_handing_over(attempt) and not has_running_step(attempt):
        return False
    # A handler that polls in a loop may never sleep long enough to be parked, so it would keep its slot. If a
    # child needs that slot, park the task at once.
    if attempt.children.are_blocked and is_polling():
        return False
    if await has_changed(_SHORT_LINGER_MS):
        return True

    waits = attempt.replay.waits
    if attempt.children.are_blocked or any(wait.needs_new_attempt for wait in waits):
        return False
    if is_polling():
        return await changed.wait()

    only_sleeps = all(wait.until is not None and wait.event is None for wait in waits)
    if only_sleeps or attempt.children.budget_wait_ms:
        return False

    for round_number in range(min(_LINGERS_MAX, len(attempt.replay.records) // _RECORDS_PER_LINGER + 1)):
        if attempt.transport.needs_slot():
            break
        if round_number > 0:
            # Ask the server whether a child has ended. The server notifies only the agent that created the
            # child, which may not be this worker's agent.
            attempt.outcomes.refresh_soon()
        if await has_changed(_LINGER_MS):
            return True
    return False


async def _flush(attempt: Attempt) -> None:
    await attempt.flush()
    if attempt.fatal_error:
        raise attempt.fatal_error


async def _park(attempt: Attempt, waits: list[Wait], is_listening: bool, is_blocking: bool) -> None:
    attempt.replay.check_waits()
    tasks = [child for wait in waits for child in wait.children]
    unanswered = [wait.question for wait in waits if wait.question]
    events = {wait.event: attempt.event_queues.known_number(wait.event) for wait in waits if wait.event}
    budget_wait_ms = attempt.children.budget_wait_ms
    awaits_only_budget = budget_wait_ms and not attempt.children.is_at_capacity

    await _flush(attempt)
    # If a wait has no child, question, event or deadline, it belongs to a call that could not create its
    # child yet.
    is_at_child_limit = not tasks and any(
        not (wait.question or wait.event) and wait.until is None for wait in waits
    )
    timers = _timers_ms(attempt, waits)
    if is_blocking:
        yield_ms = min(attempt.number * _YIELD_MS_PER_ATTEMPT, _YIELD_MS_MAX)
        timers = [ms if ms > _LINGER_MS else max(ms, yield_ms) for ms in timers]

    if is_at_child_limit and not awaits_only_budget:
        timers.append(_CHILD_LIMIT_POLL_MS)
    ms = min([*timers, budget_wait_ms or math.inf])
    sleep_ms = None if ms == math.inf else _as_delay(ms)

    await attempt.send(
        "release",
        wake_at_first=True,
        wake_at_message=is_listening or None,
        tasks=tasks,
        unanswered=unanswered,
        events=events or None,
        sleep_ms=sleep_ms,
    )


async def _complete(attempt: Attempt, output: Any) -> None:
    root = attempt.replay.root
    if going_on.prepare_return(attempt, root):
        await _flush(attempt)
        return await attempt.send("release", wake_at_first=True, sleep_ms=0)

    attempt.replay.check_output(root)
    attempt.report_skipped_records(root)
    warn_of_abandoned_calls(attempt)
    await warn_of_late_messages(attempt)
    await _flush(attempt)
    if attempt.has_earlier_output and not attempt.replay.outbox.sent_chunks:
        # Readers discard an earlier attempt's unfinished output only when a new chunk arrives. This attempt
        # has sent no chunk, so send an empty one.
        await attempt.send("stream_chunk", part={"type": "step"}, idempotency_key="end")
    output = checked_json("the handler's result", output)
    await send_states(attempt)
    await attempt.send("complete", output=output)


def _log_failure(attempt: Attempt, error: BaseException) -> None:
    log.error("task %s failed in attempt %d", attempt.task["id"], attempt.number, exc_info=error)


async def _fail(attempt: Attempt, error: BaseException) -> None:
    # A timeout says nothing about the path that the handler has taken.
    has_timed_out = attempt.stop.reason == "timed_out"
    if not has_timed_out and (divergence := going_on.divergence_behind(attempt.replay.root, error)):
        raise divergence

    blame = attempt.replay.failures.prepare_retry(error, attempt.replay.root)
    failed = blame.failed[0] if blame.failed else Record()
    # The task may be retried, unless the error is fatal or the failed step has used up its own retries.
    if isinstance(error, RetryLater) or not (isinstance(error, Fatal) or state_of(failed).get("exhausted")):
        going_on.before_next_try(attempt, blame, error)
    if isinstance(error, RetryLater):
        warn_if_retrying_for_days(attempt)

    await _flush(attempt)
    if isinstance(error, RetryLater):
        await extend_deadline(attempt, error.after_ms)
        return await attempt.send("release", wake_at_first=True, sleep_ms=_as_delay(error.after_ms))

    _log_failure(attempt, error)
    retry = not isinstance(error, Fatal)
    await attempt.send(
        "fail",
        error=describe_failure(error, failed.get("name") or None),
        retry=retry,
        retry_in_ms=_as_delay(error.after_ms) if isinstance(error, Retry) else None,
        exhausted=retry and state_of(failed).get("exhausted", False),
    )
