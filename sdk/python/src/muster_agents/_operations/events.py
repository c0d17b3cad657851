"""Implements `task.receive`, which waits for an external event, and `task.url`, which creates a callback URL.

An event is a named message, such as a webhook, that is sent to a task. The received event or the timeout is
recorded on the server, so that a replay of the handler gets the same outcome.

The `await_turn_*` calls matter only inside `task.race`. They delay a branch of the race until no other branch
can finish earlier.
"""

import asyncio
import base64
import json
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from .._attempt.attempt import Attempt
from .._old_records.events import old_body_and_query
from .._replay.event_queues import EventQueue
from .._replay.records import FORMAT, Record, RecordState, is_finished, state_of
from .._replay.results import UNDECLARED
from .._replay.scope import Operation, Scope, Wait
from .._rest.api import path_of
from .._shared.charset import decode_text
from .._shared.class_paths import pin_class_paths
from .._shared.documents import TaskEvent
from .._shared.encoding import checked_str
from .._shared.errors import InvalidRequest, MusterError, TimedOut, describe_error, library_fatal
from .._shared.values import Duration, milliseconds, timestamp_ms
from .race_waits import await_turn_for_outcome, await_turn_for_timer, timer_start
from .steps import Step, StepRun, await_same_cancellation
from .waits import extend_deadline, extend_deadline_for_retry

# Only the server sends events with this prefix, which is followed by the id of a negotiation or a vote.
DEAL_PREFIX = "muster:deal:"


@dataclass(frozen=True)
class Event:
    """An external event for a task.

    An event comes from a client's `notify` call or from a request to the task's callback URL.
    """

    name: str
    body: Any
    """The body parsed as JSON, or None if the body is not JSON."""
    raw: bytes
    """The exact bytes of the body. Use these bytes to verify a webhook signature."""
    headers: dict[str, str]
    """The HTTP headers of the callback request. Header names are in lower case."""
    query = ""
    """The raw query string of the callback request, without the `?`.

    `query` is empty if the request had no query string.
    """


@dataclass(frozen=True)
class EventWithQuery(Event):
    """An event with a query string.

    `query` cannot be a dataclass field of `Event` itself, because that would change how every event is hashed
    and stored. A replay would then no longer match the recorded steps that received or returned an event.
    """

    query: str = ""


def _parse_body(raw: bytes, charset: str | None) -> Any:
    with suppress(ValueError, RecursionError):
        return json.loads(decode_text(raw, charset) or "")
    return None


def _build_event(stored: TaskEvent, format: int) -> Event:
    """Builds an `Event` from the result of a record with this format."""
    raw = stored["text"].encode() if "text" in stored else base64.b64decode(stored["base64"])
    headers = dict(stored.get("headers", {}))
    if format < FORMAT:
        body, query = old_body_and_query(stored, raw, format)
    else:
        body = _parse_body(raw, stored.get("charset"))
        query = stored.get("query")

    if query is None:
        return Event(stored["name"], body, raw, headers)
    return EventWithQuery(stored["name"], body, raw, headers, query)


async def receive(attempt: Attempt, name: str, timeout: Duration | None, default: Any) -> Any:
    """Waits for an event. `default` is `...` if the caller passed none."""
    checked_str("an event's name", name)
    event_queues = attempt.event_queues
    scope = None
    started_at = time.monotonic()

    try:
        async with attempt.operation(Operation(f"event:{name}", "event", name)) as (scope, record):
            if not is_finished(record):
                try:
                    await await_same_cancellation(record)
                    attempt.raise_if_ended(scope)
                    record = await _wait_and_record(
                        attempt, scope, record, timeout, has_default=default is not ...
                    )
                except asyncio.CancelledError as cancellation:
                    attempt.raise_if_ended(scope)
                    # The cancellation may make the enclosing step or handler fail, and be tried again. Track
                    # the cancellation as a failure of this wait, so that the next try starts a new wait.
                    attempt.replay.failures.add(scope, cancellation)
                    raise
            elif "event" in record:
                # If the caller is cancelled before it gets this event, the `finally` block puts the event
                # back.
                event_queues.undelivered[scope] = record["result"]
            elif record["status"] == "caught":
                error = _timeout_error(name)
                attempt.replay.record_failure(scope, error)
                raise error
        event_queues.undelivered.pop(scope, None)
    except asyncio.CancelledError:
        if scope and not attempt.has_ended and not scope.is_aborted:
            # Record that the wait was cancelled. Otherwise a replay would receive a later event here, and
            # take a different path.
            state: RecordState = {"cancelled_after": time.monotonic() - started_at}
            attempt.replay.record(scope, {"status": "withdrawn", "event": None, "state": state})
        raise
    finally:
        if scope and not attempt.has_ended:
            attempt.wake(*event_queues.withdraw(scope, attempt.replay.records))

    if "event" in record:
        return _build_event(record["result"], attempt.replay.records.format_of(record["key"]))
    return None if default is ... else default


def _timeout_error(name: str) -> TimedOut:
    # Do not reword this message. A handler may pass it to a step or a call, and a replay with different text
    # would not match that record.
    return TimedOut(f"the event {name!r} has not come in time")


async def _wait_and_record(
    attempt: Attempt, scope: Scope, record: Record, timeout: Duration | None, has_default: bool
) -> Record:
    name = scope.operation.label
    replay = attempt.replay
    queue = attempt.event_queues.by_name[name]
    if is_resumed := record.get("status") == "waiting":
        until = state_of(record).get("until")
    else:
        until = None if timeout is None else timer_start(attempt, scope) + milliseconds(timeout)

    queue.receivers.append(scope)
    if until is not None:
        queue.timeouts[scope] = until
    if is_resumed:
        await extend_deadline_for_retry(attempt, record)
    else:
        if timeout is not None:
            await extend_deadline(attempt, milliseconds(timeout))
        await attempt.begin(scope, {"state": {} if until is None else {"until": until}})

    await _await_event(attempt, scope, queue, until)
    if event := _event_before_timeout(queue, scope):
        await await_turn_for_outcome(attempt, scope, timestamp_ms(event["at"]), event["number"])
    else:
        await await_turn_for_timer(attempt, scope, until or 0)

    # Look again. During the wait above, another operation may have left the queue or put an event back.
    event = _event_before_timeout(queue, scope)
    queue.leave(scope)
    if event:
        queue.events.remove(event)
        attempt.event_queues.undelivered[scope] = event
        await attempt.finish(scope, {"status": "completed", "event": event["number"], "result": event})
    elif has_default:
        await attempt.finish(scope, {"status": "completed"})
    else:
        # The timeout is not retried, because another try would only wait just as long again.
        error = _timeout_error(name)
        replay.record_failure(scope, error, {"error": describe_error(error), "state": {"exhausted": True}})
        # The timeout is stored before the handler acts on it. Otherwise, a replay could receive the event instead.
        await attempt.save(scope)
        raise error
    return replay.records.get(scope.key)


def _event_before_timeout(queue: EventQueue, scope: Scope) -> TaskEvent | None:
    event = queue.event_for(scope)
    return event if event and queue.is_in_time(event, scope) else None


async def _await_event(attempt: Attempt, scope: Scope, queue: EventQueue, until: int | None) -> None:
    """Waits until an event is available for the operation, or until its timeout ends.

    An event that arrived after the timeout also ends this wait.
    """
    replay = attempt.replay
    timer_fired = asyncio.Event()

    def on_timer() -> None:
        timer_fired.set()
        attempt.wake(scope)

    def is_over() -> bool:
        return until is not None and (timer_fired.is_set() or replay.now() >= until)

    timer = None if until is None else attempt.loop.call_later((until - replay.now()) / 1000, on_timer)
    wait = Wait(event=scope.operation.label, until=until)
    try:
        while True:
            if is_last_read := is_over():
                # The timeout has ended, so fetch the events one last time. The server may have stored an
                # event in time, although its notification has not arrived yet.
                queue.is_current = False
            await _fetch_events(attempt, scope, queue)
            if queue.event_for(scope) or is_last_read:
                return
            await attempt.wait(
                scope, wait, lambda: is_over() or not queue.is_current or queue.event_for(scope)
            )
    finally:
        if timer:
            timer.cancel()


async def _fetch_events(attempt: Attempt, scope: Scope, queue: EventQueue) -> None:
    """Fetches events until the operation has one or the server has no more."""
    path = f"{path_of('tasks', attempt.task['id'])}/events"
    name = scope.operation.label
    async with queue.read_lock:
        while not queue.is_current and not queue.event_for(scope):
            queue.is_current = True
            events = None
            try:
                events = await attempt.api.request(
                    "GET", path, name=name, after=queue.last_read_number, untaken=True
                )
            except InvalidRequest as error:
                raise library_fatal(f"the event {name!r} cannot be received: {error}") from error
            finally:
                # The queue is up to date only once the server returns an empty page.
                queue.is_current &= events == []
            for event in events:
                queue.last_read_number = event["number"]
                if event["number"] not in queue.put_back_numbers:
                    queue.add(event)
            attempt.wake(*queue.receivers)
            attempt.raise_if_ended(scope)
    attempt.raise_if_ended(scope)


async def url(attempt: Attempt, name: str) -> str:
    """Creates the callback URL in a step, so that a replay returns the same URL.

    Without the step, the URL could change, because workers may use different addresses for the server.
    """

    async def create_url() -> Any:
        path = f"{path_of('tasks', attempt.task['id'])}/callbacks"
        try:
            with attempt.end_if_claim_lost():
                return (await attempt.api.request("POST", path, {"name": name}))["url"]
        except MusterError as error:
            if error.code in ("invalid_payload", "limit_reached"):
                raise library_fatal(
                    f"cannot create a callback URL for the event {name!r}: {error}"
                ) from error
            raise
        raise asyncio.CancelledError

    step = Step(f"url of {name}", id="url", reverses_nothing=True)
    return str(await StepRun(attempt, step, create_url, UNDECLARED).run(step.operation("")))


pin_class_paths(__name__, "muster_agents._events")
