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
from .._attempt.attempt import Attempt, log
from .._attempt.own_timeouts import own_timeout_ms, timeout_defeated
from .._attempt.unstopped_steps import await_failed_steps
from .._operations.handover import has_running_step, is_handing_over, stop_race_clocks
from .._operations.meters import check_budget
from .._operations.states import send_states
from .._operations.waits import extend_deadline, is_stalled, warn_of_late_messages
from .._replay.frames import FrameFields
from .._replay.records import Record, state_of
from .._replay.scope import Wait
from .._shared.encoding import checked_json
from .._shared.errors import Fatal, MusterError, Retry, RetryLater, TimedOut, describe_error, describe_failure
from .._shared.stops import is_mismatch
from .logging import capture_logging
from .thread_pools import pass_task_id_to_thread_pools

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
# A worker that shuts down gives a step's function this long to return. If it does not, the task sleeps until the
# process has exited, so that the step's next try cannot overlap with that function.
_SHUTDOWN_GRACE_SECONDS = 1
_EXIT_MS = 10_000
_DELAY_MS_MAX = 30 * 86_400_000


async def supervise(
    attempt: Attempt,
    handler: Callable[[], Awaitable[Any]],
    timeout_ms: int | None = None,
    begin: Callable[[], Awaitable[None]] | None = None,
) -> None:
    """`begin` waits until the handler may begin, and then sets `has_started` in the attempt's `stop`."""
    capture_logging()
    pass_task_id_to_thread_pools()
    try:
        await attempt.load()
    except MusterError as error:
        log.warning("task %s: cannot read the step records: %s", attempt.task["id"], error)
        attempt.end("lost")
    attempt.spawn(attempt.send_chunks())

    running = asyncio.create_task(_run_handler(attempt, handler, begin))
    attempt.stop.handler = running
    running.add_done_callback(lambda _: attempt.changed.notify())

    timer = _HandlerTimer(attempt, timeout_ms)

    try:
        waits = await _await_outcome(attempt, running)
        while waits and attempt.replay.unrepeatable_steps and not attempt.stop.is_draining:
            await _wait_inside_step(attempt, waits, timer)
            waits = await _await_outcome(attempt, running)
        await _end_attempt(attempt, running, waits, timer.error)
    except Exception as error:
        _log_failure(attempt, error)
        attempt.fail_with(error)
        await attempt.flush()
        await attempt.send("fail", error=describe_error(error), retry=False, diverged=is_mismatch(error))
    finally:
        attempt.close()
        timer.cancel()
        attempt.end("shutdown")


class _HandlerTimer:
    """Ends the attempt when the handler's timeout has passed."""

    def __init__(self, attempt: Attempt, timeout_ms: int | None) -> None:
        self.error: TimedOut | None = None
        self._attempt = attempt
        self._timeout_ms = timeout_ms
        self._handle: asyncio.TimerHandle | None = None
        self.start()

    def start(self) -> None:
        if ms := self._timeout_ms:
            self._handle = self._attempt.loop.call_later(ms / 1000, self._time_out, ms)
            self._attempt.stop.timeout_at = time.monotonic() + ms / 1000

    def cancel(self) -> None:
        self._attempt.stop.timeout_at = math.inf
        if self._handle:
            self._handle.cancel()

    def _time_out(self, ms: int) -> None:
        attempt = self._attempt
        if attempt.has_ended:
            return
        if not attempt.stop.has_started:
            return attempt.end("lost")

        self.error = timeout_error(ms)
        for scope in attempt.replay.working:
            # The step has been matched to a record (`key`), and has not ended yet (`order`).
            if scope.operation.kind == "step" and scope.key and scope.order is None and not scope.is_held:
                attempt.replay.record_failure(scope, self.error, {"error": describe_error(self.error)})
        attempt.end("timed_out")


async def _wait_inside_step(attempt: Attempt, waits: list[Wait], timer: _HandlerTimer) -> None:
    """Parks the task without dropping its handler. The handler's timeout starts again afterwards."""
    timer.cancel()
    if not attempt.transport.can_keep():
        await attempt.keeping.wait_in_slot()
        return timer.start()

    await attempt.flush()
    # The handler may have gone on during the flush.
    if not attempt.has_ended and attempt.replay.waits == waits and _is_idle(attempt):
        release = _prepare_parking(attempt, waits)
        if not attempt.has_ended and not attempt.replay.records.has_pending:
            await attempt.keeping.park(release)
    timer.start()


async def _end_attempt(
    attempt: Attempt, running: asyncio.Task[Any], waits: list[Wait], timeout: TimedOut | None
) -> None:
    """Interrupts the handler if it is still running, and tells the server what to do with the task."""
    release: FrameFields = {}
    if any(wait.needs_new_worker for wait in waits):
        attempt.end("shutdown")
    elif waits:
        release = _prepare_parking(attempt, waits)
        if attempt.replay.written.is_outdated:
            release["sleep_ms"] = 0
    if attempt.stop.reason == "shutdown":
        stop_race_clocks(attempt)

    was_stopped = attempt.has_ended
    attempt.end("parked" if waits else None)
    await attempt.stop_reports.announce()

    if timeout:
        await _fail(attempt, timeout)
    elif attempt.sleep_ms:
        await _flush(attempt)
        await attempt.send("release", wake_at_first=True, sleep_ms=attempt.sleep_ms)
    elif was_stopped:
        await _hand_back(attempt)
    elif waits:
        await _flush(attempt)
        await attempt.send("release", **release)
    elif running.cancelled():
        await _fail(attempt, RuntimeError("the handler raised CancelledError"))
    elif failure := running.exception():
        await _fail(attempt, failure)
    else:
        await _complete(attempt, running.result())


async def _hand_back(attempt: Attempt) -> None:
    await _flush(attempt)
    if attempt.stop.reason == "shutdown" and not await attempt.stop.wait_for_steps(_SHUTDOWN_GRACE_SECONDS):
        await attempt.send("release", wake_at_first=True, sleep_ms=_EXIT_MS)
    else:
        await attempt.send("release", delay_ms=0, reason="the worker is shutting down")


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


async def _await_outcome(attempt: Attempt, running: asyncio.Task[Any]) -> list[Wait]:
    """Waits until the handler is done or must stop. If the task should be parked, returns what it waits for."""
    replay = attempt.replay
    # The handler may end while other branches still have steps running. Wait for those steps, so that their
    # results are stored. Otherwise, the task's next try would repeat them.
    while not attempt.has_ended and (not running.done() or replay.working):
        if not (replay.is_waiting or not running.done()) or not _is_idle(attempt):
            await attempt.changed.wait()
        elif not await _linger(attempt) and not running.done():
            return replay.waits
    return []


def _is_idle(attempt: Attempt) -> bool:
    """Returns whether the task may be parked.

    That is so if all of its operations are waiting, if a race only waits to retry a failed step, or if the task only
    listens for user messages and must leave the worker.
    """
    if attempt.children.is_sending or attempt.outcomes.message_readers:
        return False
    return attempt.replay.is_waiting or _awaits_backoff(attempt) or _only_listens_while_blocking(attempt)


def _awaits_backoff(attempt: Attempt) -> bool:
    working = attempt.replay.working
    return bool(working) and all(
        scope.race_operation and scope.race_operation.awaits_backoff for scope in working
    )


def _only_listens_while_blocking(attempt: Attempt) -> bool:
    """Returns whether the task should leave the worker although it is listening for steering messages.

    The task should leave if a child needs the slot, if the worker is shutting down, or if another branch needs a
    new attempt. However, the task stays while it runs any other code. It also stays if the listener is inside a
    step, because parking would make that step repeat its other work.
    """
    replay = attempt.replay
    needs_new_attempt = bool(replay.listening) and any(wait.needs_new_attempt for wait in replay.waits)
    return (attempt.children.are_blocked or is_handing_over(attempt) or needs_new_attempt) and all(
        scope.operation.kind != "step" and scope in replay.listening for scope in replay.working
    )


def _timers_ms(attempt: Attempt, waits: list[Wait]) -> list[int]:
    now = attempt.replay.now()
    timed_steps = attempt.replay.unrepeatable_steps - attempt.replay.scopes_awaiting_capacity
    timeouts = [step.timeout_at for step in timed_steps]
    return [end - now for end in (*(wait.until for wait in waits), *timeouts) if end is not None]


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


def _prepare_parking(attempt: Attempt, waits: list[Wait]) -> FrameFields:
    """Returns the request that parks the task. The attempt may end instead."""
    attempt.replay.check_waits()
    attempt.replay.withdraw_missed_questions(attempt.outcomes.answer)
    tasks = [child for wait in waits for child in wait.children]
    unanswered = [wait.question for wait in waits if wait.question]
    events = {wait.event: attempt.event_queues.known_number(wait.event) for wait in waits if wait.event}
    budget_wait_ms = attempt.children.budget_wait_ms
    awaits_only_budget = budget_wait_ms and not attempt.children.is_at_capacity

    # If a wait has no child, question, event or deadline, it belongs to a call that could not create its
    # child yet.
    is_at_child_limit = not tasks and any(
        not (wait.question or wait.event) and wait.until is None for wait in waits
    )
    timers = _timers_ms(attempt, waits)
    if (own_ms := own_timeout_ms(attempt)) < min(timers, default=math.inf):
        # A kept task's timer stays in memory, and only needs the task to wake.
        if not attempt.replay.unrepeatable_steps:
            attempt.fail_with(timeout_defeated())
        timers.append(math.ceil(own_ms))
    if attempt.children.are_blocked:
        yield_ms = min(attempt.number * _YIELD_MS_PER_ATTEMPT, _YIELD_MS_MAX)
        timers = [ms if ms > _LINGER_MS else max(ms, yield_ms) for ms in timers]

    if is_at_child_limit and not awaits_only_budget:
        timers.append(_CHILD_LIMIT_POLL_MS)
    ms = min([*timers, budget_wait_ms or math.inf])
    sleep_ms = None if ms == math.inf else _as_delay(ms)

    return {
        "wake_at_first": True,
        "wake_at_message": bool(attempt.replay.listening) or None,
        "tasks": tasks,
        "unanswered": unanswered,
        "events": events or None,
        "sleep_ms": sleep_ms,
    }


async def _complete(attempt: Attempt, output: Any) -> None:
    root = attempt.replay.root
    needs_new_attempt = going_on.prepare_return(attempt, root)
    if not attempt.fatal_error:
        going_on.check_end(attempt, root)
    if needs_new_attempt or attempt.fatal_error or attempt.replay.written.is_outdated:
        await _flush(attempt)
        return await attempt.send("release", wake_at_first=True, sleep_ms=0)

    attempt.replay.withdraw_open_calls()
    await warn_of_late_messages(attempt)
    await _flush(attempt)
    if attempt.has_earlier_output and not attempt.replay.outbox.sent_chunks:
        # Readers discard an earlier attempt's unfinished output only when a new chunk arrives. This attempt
        # has sent no chunk, so send an empty one.
        resume = attempt.replay.outbox.resumes_output
        await attempt.send("stream_chunk", part={"type": "step"}, resume=resume, idempotency_key="end")
    output = checked_json("the handler's result", output)
    await send_states(attempt)
    await attempt.send("complete", output=output)


def _log_failure(attempt: Attempt, error: BaseException) -> None:
    outcome = "does not match its records" if is_mismatch(error) else "failed"
    log.error("task %s %s in attempt %d", attempt.task["id"], outcome, attempt.number, exc_info=error)


async def _fail(attempt: Attempt, error: BaseException) -> None:
    # A timeout says nothing about the path that the handler has taken.
    has_timed_out = attempt.stop.reason == "timed_out"
    if not has_timed_out and (divergence := going_on.divergence_behind(attempt.replay.root, error)):
        raise divergence
    if is_mismatch(error):
        raise error

    attempt.replay.withdraw_missed_questions(attempt.outcomes.answer)
    skipped = attempt.replay.recorded_path_of(attempt.replay.root).skipped_effects()
    blame = attempt.replay.failures.prepare_retry(error, attempt.replay.root)
    failed = blame.failed[0] if blame.failed else Record()
    # The task may be retried, unless the error is fatal or the failed step has used up its own retries.
    if isinstance(error, RetryLater) or not (isinstance(error, Fatal) or state_of(failed).get("exhausted")):
        going_on.before_next_try(attempt, blame, error)
        await _flush(attempt)
        await await_failed_steps(attempt)

    await _flush(attempt)
    if isinstance(error, RetryLater):
        if not is_stalled(attempt):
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
        # Earlier attempts got past this point, so the error may be due to a deploy.
        diverged=retry and bool(skipped) and not blame.failed,
    )
