"""Accompanies a handler, and completes, fails, parks or releases its task."""

import asyncio
import dataclasses
import time
import traceback
from collections.abc import Awaitable, Callable
from typing import Any

from ._attempt import Attempt, checked_json, is_already_answered, log
from ._errors import Fatal, MusterError, Retry
from ._replay import Wait
from ._values import milliseconds, without_none

# How long a waiting task keeps its slot, since a quick answer spares it a replay.
_HOLD_SECONDS = 2.0
# Enough for branches that start together to reach their operations.
_SHORT_HOLD_SECONDS = 0.02
_DELAY_MS_MAX = 30 * 86_400_000
_ERROR_CHARS_MAX = 6_000


async def supervise(attempt: Attempt, handler: Callable[[], Awaitable[Any]]) -> None:
    sender = asyncio.create_task(attempt.send_chunks())
    running = asyncio.create_task(_call(attempt, handler))
    running.add_done_callback(lambda _: attempt.changed.notify())
    try:
        waits = await _await_outcome(attempt, running)
        was_stopped = attempt.has_ended
        attempt.end()
        running.cancel()
        if waits:
            attempt.replay.check_waits()
        await attempt.flush()
        if was_stopped:
            await attempt.send("release", delay_ms=0, reason="the worker is shutting down")
        elif waits:
            await _park(attempt, waits)
        elif running.cancelled():
            await _fail(attempt, RuntimeError("the handler raised CancelledError"))
        elif error := running.exception():
            await _fail(attempt, error)
        else:
            await _complete(attempt, running.result())
    except (Fatal, MusterError) as error:
        await _fail(attempt, error, may_retry=False)
    finally:
        sender.cancel()
        if not attempt.has_ended:
            attempt.end()
            running.cancel()


async def _call(attempt: Attempt, handler: Callable[[], Awaitable[Any]]) -> Any:
    try:
        output = _without_models(await handler())
    except Exception:
        if not attempt.has_ended:
            raise
        log.exception("task %s: the handler failed after it was cancelled or parked", attempt.task["id"])
        return None
    if attempt.has_ended:
        log.warning(
            "task %s: the handler went on after it was cancelled or parked; its result is ignored",
            attempt.task["id"],
        )
    return output


async def _await_outcome(attempt: Attempt, running: asyncio.Task[Any]) -> list[Wait]:
    """Returns when the handler is done or has to stop, with the waits to park it for, if any."""
    # Steps of other branches may commit first, or the next try would repeat them.
    while not attempt.has_ended and (not running.done() or any(attempt.replay.working())):
        waits = attempt.replay.waits()
        timed_out = not await attempt.changed.wait(_hold_seconds(attempt, waits))
        if timed_out and not running.done() and waits == attempt.replay.waits():
            return waits
    return []


def _hold_seconds(attempt: Attempt, waits: list[Wait]) -> float | None:
    sleeps = [wait.until - time.time() for wait in waits if wait.until]
    if not waits or (sleeps and min(sleeps) <= _HOLD_SECONDS):
        return None
    is_in_vain = len(sleeps) == len(waits)
    return _SHORT_HOLD_SECONDS if is_in_vain or attempt.transport.needs_slot() else _HOLD_SECONDS


async def _park(attempt: Attempt, waits: list[Wait]) -> None:
    sleeps = [milliseconds(wait.until - time.time()) for wait in waits if wait.until]
    reasons = without_none(
        # The server has all open questions. Naming one reveals an answer that came just now.
        questions=[wait.question for wait in waits if wait.question][:1],
        tasks=[wait.child for wait in waits if wait.child] or None,
        sleep_ms=min(*sleeps, _DELAY_MS_MAX) if sleeps else None,
    )
    try:
        await attempt.send("release", checkpoint=attempt.replay.checkpoint(), **reasons)
    except MusterError as error:
        if not is_already_answered(error):
            raise
        await attempt.send("release", checkpoint=attempt.replay.checkpoint(), sleep_ms=0)


async def _complete(attempt: Attempt, output: Any) -> None:
    attempt.replay.check_output(attempt.replay.root)
    if attempt.has_earlier_output and not attempt.replay.outbox.sent_chunks:
        # Only a chunk discards an earlier attempt's unfinished output.
        await attempt.send("stream_chunk", part={"type": "step"}, idempotency_key="end")
    await attempt.send("complete", output=checked_json("the handler's result", output))


def _without_models(value: Any) -> Any:
    """Agents often return pydantic models or dataclasses, of which a caller wants the fields."""
    if isinstance(value, dict):
        return {name: _without_models(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_without_models(item) for item in value]
    if dataclasses.is_dataclass(value):
        return {
            field.name: _without_models(getattr(value, field.name)) for field in dataclasses.fields(value)
        }
    return value.model_dump(mode="json") if hasattr(value, "model_dump") else value


async def _fail(attempt: Attempt, error: BaseException, may_retry: bool = True) -> None:
    log.error("task %s failed in attempt %d", attempt.task["id"], attempt.number, exc_info=error)
    retry = may_retry and not isinstance(error, Fatal)
    if retry and attempt.replay.entries:
        attempt.replay.prepare_retry(error)
        await attempt.send("renew", checkpoint=attempt.replay.checkpoint(with_step=False))
    described = {
        "type": error.code if isinstance(error, MusterError) else type(error).__name__,
        "message": str(error)[:_ERROR_CHARS_MAX] or type(error).__name__,
        "details": {"traceback": "".join(traceback.format_exception(error))[-_ERROR_CHARS_MAX:]},
    }
    delay_ms = min(error.after_ms, _DELAY_MS_MAX) if isinstance(error, Retry) else None
    await attempt.send("fail", error=described, retry=retry, retry_in_ms=delay_ms)
