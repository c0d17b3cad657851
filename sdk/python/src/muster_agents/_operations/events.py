"""Implements `task.receive`, which waits for an external event, and `task.url`, which creates a callback URL."""

import asyncio
import base64
import json
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from .._attempt.attempt import Attempt
from .._replay.inboxes import Inbox
from .._replay.records import Record, RecordState, is_finished, state_of
from .._replay.results import UNDECLARED
from .._replay.scope import Operation, Scope, Wait
from .._rest.api import path_of
from .._shared.charset import decode_text
from .._shared.class_paths import pin_class_paths
from .._shared.documents import TaskEvent
from .._shared.encoding import checked_str
from .._shared.errors import Fatal, InvalidRequest, MusterError, TimedOut, describe
from .._shared.values import Duration, milliseconds, ms_of
from .rivals import order_outcome, order_timer, timer_start
from .steps import Step, StepRun, await_same_cancellation
from .waits import make_time, make_time_again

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
    """An event with a query string. `query` is not a field of `Event`, whose hash and stored format are
    released.
    """

    query: str = ""


def _body_of(*sources: str | bytes) -> Any:
    # The raw bytes are a fallback, because `json` detects UTF-16 and UTF-32 in bytes even if no header
    # declares them.
    for source in sources:
        with suppress(ValueError, RecursionError):
            return json.loads(source)
    return None


def _event_of(stored: TaskEvent, is_older: bool) -> Event:
    """Builds an `Event`. A record from an older release keeps that release's format, which a digest may cover."""
    raw = stored["text"].encode() if "text" in stored else base64.b64decode(stored["base64"])
    headers = dict(stored.get("headers", {}))
    if is_older:
        return Event(stored["name"], _body_of(raw), raw, headers)

    body = _body_of(decode_text(raw, headers.get("content-type", "")), raw)
    if "query" in stored:
        return EventWithQuery(stored["name"], body, raw, headers, stored["query"])
    return Event(stored["name"], body, raw, headers)


async def receive(attempt: Attempt, name: str, timeout: Duration | None, default: Any) -> Any:
    """Waits for an event. `default` is `...` if the caller passed none."""
    checked_str("an event's name", name)
    inboxes = attempt.inboxes
    own = None
    began = time.monotonic()

    try:
        async with attempt.operation(Operation(f"event:{name}", "event", name)) as (own, record):
            if not is_finished(record):
                try:
                    await await_same_cancellation(record)
                    attempt.raise_if_ended(own)
                    record = await _run(attempt, own, record, timeout, has_default=default is not ...)
                except asyncio.CancelledError as cancellation:
                    attempt.raise_if_ended(own)
                    # If the cancellation ends the try, the next try starts a new wait.
                    attempt.replay.failures.add(own, cancellation)
                    raise
            elif "event" in record:
                inboxes.held[own] = record["result"]
            elif record["status"] == "caught":
                error = _timed_out(name)
                attempt.replay.note_failure(own, error)
                raise error
        inboxes.held.pop(own, None)
    except asyncio.CancelledError:
        if own and not attempt.has_ended and not own.is_aborted:
            # Without this record, a replay would consume a later event and take a different path.
            state: RecordState = {"cancelled_after": time.monotonic() - began}
            attempt.replay.record(own, {"status": "withdrawn", "event": None, "state": state})
        raise
    finally:
        if own and not attempt.has_ended:
            attempt.wake(*inboxes.withdraw(own, attempt.replay.records))

    if "event" in record:
        return _event_of(record["result"], record["key"] in attempt.replay.records.older_keys)
    return None if default is ... else default


def _timed_out(name: str) -> TimedOut:
    # A replay builds this text again. Do not reword it, because a parked handler may have passed it to a call.
    return TimedOut(f"the event {name!r} has not come in time")


async def _run(
    attempt: Attempt, scope: Scope, record: Record, timeout: Duration | None, has_default: bool
) -> Record:
    name = scope.operation.label
    replay = attempt.replay
    inbox = attempt.inboxes.by_name[name]
    if is_resumed := record.get("status") == "waiting":
        until = state_of(record).get("until")
    else:
        until = None if timeout is None else timer_start(attempt, scope) + milliseconds(timeout)

    inbox.receivers.append(scope)
    if until is not None:
        inbox.timeouts[scope] = until
    if is_resumed:
        await make_time_again(attempt, record)
    else:
        if timeout is not None:
            await make_time(attempt, milliseconds(timeout))
        await attempt.begin(scope, {"state": {} if until is None else {"until": until}})

    await _await_event(attempt, scope, inbox, until)
    if event := _timely_event(inbox, scope):
        await order_outcome(attempt, scope, ms_of(event["at"]), event["number"])
    else:
        await order_timer(attempt, scope, until or 0)

    # In the meantime, another operation may have left the queue or put an event back.
    event = _timely_event(inbox, scope)
    inbox.leave(scope)
    if event:
        inbox.events.remove(event)
        attempt.inboxes.held[scope] = event
        await attempt.finish(scope, {"status": "completed", "event": event["number"], "result": event})
    elif has_default:
        await attempt.finish(scope, {"status": "completed"})
    else:
        # The timeout is not retried, because another try would only wait just as long again.
        error = _timed_out(name)
        replay.note_failure(scope, error, {"error": describe(error), "state": {"exhausted": True}})
        # The timeout is stored before the handler acts on it. Otherwise, a replay could receive the event
        # instead.
        await attempt.save(scope)
        raise error
    return replay.records.get(scope.key)


def _timely_event(inbox: Inbox, scope: Scope) -> TaskEvent | None:
    event = inbox.event_for(scope)
    return event if event and inbox.is_in_time(event, scope) else None


async def _await_event(attempt: Attempt, scope: Scope, inbox: Inbox, until: int | None) -> None:
    """Waits until there is an event for the operation, even a late one, or until its timeout ends."""
    now = attempt.replay.now
    has_rung = asyncio.Event()

    def ring() -> None:
        has_rung.set()
        attempt.wake(scope)

    def is_over() -> bool:
        return until is not None and (has_rung.is_set() or now() >= until)

    timer = None if until is None else attempt.loop.call_later((until - now()) / 1000, ring)
    wait = Wait(event=scope.operation.label, until=until)
    try:
        while True:
            if is_last_look := is_over():
                # An event that was stored in time wins, even if its notification has not arrived yet.
                inbox.is_current = False
            await _read(attempt, scope, inbox)
            if inbox.event_for(scope) or is_last_look:
                return
            await attempt.wait(
                scope, wait, lambda: is_over() or not inbox.is_current or inbox.event_for(scope)
            )
    finally:
        if timer:
            timer.cancel()


async def _read(attempt: Attempt, scope: Scope, inbox: Inbox) -> None:
    """Fetches events until the operation has one or the server has no more."""
    path = f"{path_of('tasks', attempt.task['id'])}/events"
    name = scope.operation.label
    async with inbox.reading:
        while not inbox.is_current and not inbox.event_for(scope):
            inbox.is_current = True
            events = None
            try:
                events = await attempt.api.request("GET", path, name=name, after=inbox.read_to, untaken=True)
            except InvalidRequest as error:
                raise Fatal(f"the event {name!r} cannot be received: {error}") from error
            finally:
                inbox.is_current &= events == []
            for event in events:
                inbox.read_to = event["number"]
                if event["number"] not in inbox.given_back:
                    inbox.add(event)
            attempt.wake(*inbox.receivers)
            attempt.raise_if_ended(scope)
    attempt.raise_if_ended(scope)


async def url(attempt: Attempt, name: str) -> str:
    """Creates the callback URL in a step, because another worker may reach the server at a different address."""

    async def ask() -> Any:
        path = f"{path_of('tasks', attempt.task['id'])}/callbacks"
        try:
            with attempt.ending_if_lost():
                return (await attempt.api.request("POST", path, {"name": name}))["url"]
        except MusterError as error:
            if error.code in ("invalid_payload", "limit_reached"):
                raise Fatal(f"cannot create a callback URL for the event {name!r}: {error}") from error
            raise
        raise asyncio.CancelledError

    step = Step(f"url of {name}", id="url")
    return str(await StepRun(attempt, step, ask, UNDECLARED).run(step.operation("")))


pin_class_paths(__name__, "muster_agents._events")
