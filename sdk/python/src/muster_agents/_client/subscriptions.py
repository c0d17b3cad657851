"""Keeps a subscription to a realtime channel connected, and queues its events for the application.

The queue has a budget of bytes. When the application reads too slowly, the connection closes, and resumes after the
application has emptied the queue.
"""

from __future__ import annotations

import asyncio
import json
import logging
import weakref
from collections import deque
from contextlib import suppress
from decimal import Decimal
from typing import Generic, TypeVar, cast

from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed, InvalidStatus

from .._rest.api import Api, back_off
from .._rest.channel import FIRST_CONNECTS_MAX, SOCKET_ERRORS, open_socket, raise_if_version_rejected
from .._rest.realtime import unbound_error
from .._shared.channels import ChannelEvent
from .._shared.errors import (
    Conflict,
    InvalidRequest,
    MessagesMissed,
    MusterError,
    TimedOut,
    Unauthorized,
    Unavailable,
)
from .._shared.loops import background_loop
from .._shared.notifier import Notifier
from .._shared.threads import block_on
from .._shared.values import Duration, Object, encode, milliseconds
from .resumption import Resumption, SubscribeOptions

log = logging.getLogger("muster_agents")

EventType = TypeVar("EventType", bound=ChannelEvent, covariant=True)

_UNREAD_BYTES_MAX = 16 * 1024 * 1024
_UNREAD_EVENTS_MAX = 10_000
_INVALID_KEY_CLOSE_CODES = (4001, 4002)
# The close codes for a forbidden channel, a suspended account and an operator's disconnect.
_FINAL_CLOSE_CODES = (4003, 4012, 4020)
# An error frame has no HTTP status. These are the classes that the same codes have in a REST request.
_ERROR_CLASSES: dict[str, type[MusterError]] = {
    "action_not_permitted": Unauthorized,
    "backend_error": Unavailable,
    "channel_not_authorized": Unauthorized,
    "channel_reserved": Unauthorized,
    "internal_error": Unavailable,
    "invalid_channel": InvalidRequest,
    "invalid_request": InvalidRequest,
    "not_enabled": Conflict,
}


def _parse_integer(text: str) -> int | Decimal:
    """Python refuses to parse very long integers, with which any publisher could end the subscription."""
    try:
        return int(text)
    except ValueError:
        return Decimal(text)


class _Connection:
    def __init__(self, api: Api, options: SubscribeOptions) -> None:
        self._api = api
        self._options = options
        self.resumption = Resumption(options)
        self.changed = Notifier()
        # Each event is queued with its share of the bytes of its frame.
        self.unread: deque[tuple[ChannelEvent, int]] = deque()
        self._unread_bytes = 0
        self._failures = 0
        self._is_key_accepted = False

    def take_event(self) -> ChannelEvent:
        event, size = self.unread.popleft()
        self._unread_bytes -= size
        if not self.unread:
            self.changed.notify()
        return event

    async def run(self) -> MusterError:
        """Stays connected until it is cancelled or fails, and returns the failure."""
        path = "/v1/listen?direct=true" if self._options.direct else "/v1/listen"
        try:
            await self._api.check_version()
            while True:
                self._is_key_accepted = False
                try:
                    async with open_socket(self._api, path) as socket:
                        await self._read_until_full(socket)
                    await self.changed.until(lambda: not self.unread)
                except SOCKET_ERRORS as error:
                    await self._recover(error)
        except MusterError as error:
            return error

    async def _read_until_full(self, socket: ClientConnection) -> None:
        while len(self.unread) < _UNREAD_EVENTS_MAX and self._unread_bytes < _UNREAD_BYTES_MAX:
            text = await socket.recv(decode=False)
            frame: Object = json.loads(text, parse_int=_parse_integer)
            if frame["type"] == "welcome":
                self._is_key_accepted = True
                await socket.send(encode(self.resumption.subscribe_frame()), text=True)
            elif frame["type"] == "ack":
                self._failures = 0
            elif frame["type"] == "error":
                raise _ERROR_CLASSES.get(frame["code"], MusterError)(frame["message"], frame["code"])

            events = self.resumption.apply(frame)
            for event in events:
                if event["type"] == "gap" and not self._options.gaps:
                    raise MessagesMissed(event["message"], "messages_missed", {"reason": event["reason"]})
                size = len(text) // len(events)
                self.unread.append((event, size))
                self._unread_bytes += size
            self.changed.notify()

    async def _recover(self, error: Exception) -> None:
        """Sleeps before the next connection, or raises if that connection would fail too."""
        raise_if_version_rejected(error)
        close = error.rcvd if isinstance(error, ConnectionClosed) else None
        is_refused = isinstance(error, InvalidStatus) and error.response.status_code in (401, 403)
        # A key that worked at first may only have expired or been replaced. The next connection will tell.
        if is_refused or (close and close.code in _INVALID_KEY_CLOSE_CODES and not self._is_key_accepted):
            raise await unbound_error(self._api) from None
        if close and close.code in _FINAL_CLOSE_CODES:
            message = f"Muster has ended the subscription ({close.code} {close.reason})."
            raise MusterError(message, "disconnected") from None

        reason = f"the WebSocket connection failed: {str(error) or 'timed out'}"
        failure = error if isinstance(error, Unavailable) else self._api.unreachable(reason)
        if not self.resumption.has_subscribed and self._failures >= FIRST_CONNECTS_MAX:
            raise failure from None
        if self.resumption.has_subscribed and self._failures == 0:
            log.warning("the subscription to %s was interrupted; reconnecting", self._options.channel)
        await back_off(self._failures)
        self._failures += 1


def _cancel_from_any_thread(running: asyncio.Task[MusterError]) -> None:
    # The loop may already be closed.
    with suppress(RuntimeError):
        running.get_loop().call_soon_threadsafe(running.cancel)


class AsyncSubscription(Generic[EventType]):
    """The asyncio version of `Subscription`, returned by `AsyncClient.subscribe`. Read it with `async for`."""

    def __init__(self, api: Api, options: SubscribeOptions) -> None:
        """:meta private:"""
        connection = _Connection(api, options)
        self._connection = connection
        self._running = asyncio.create_task(connection.run())
        self._running.add_done_callback(lambda _: connection.changed.notify())
        self._is_closed = False
        # Otherwise a forgotten subscription would stay in the channel's presence list, and in its group.
        weakref.finalize(self, _cancel_from_any_thread, self._running)

    async def _confirmed(self) -> None:
        resumption = self._connection.resumption
        try:
            await self._connection.changed.until(lambda: resumption.has_subscribed or self._running.done())
        except asyncio.CancelledError:
            self._running.cancel()
            raise
        if not resumption.has_subscribed:
            raise self._running.result()

    async def receive(self, timeout: Duration | None = None) -> EventType:
        """Returns the next event. Raises `TimedOut` if none arrives in time, which leaves the subscription open."""
        connection = self._connection
        seconds = None if timeout is None else milliseconds(timeout) / 1000
        await connection.changed.until(lambda: connection.unread or self._running.done(), seconds)

        if self._is_closed:
            raise MusterError("the subscription is closed", "closed")
        if connection.unread:
            return cast(EventType, connection.take_event())
        if self._running.done():
            raise self._running.result()
        raise TimedOut(f"no event arrived within {seconds} seconds")

    async def close(self) -> None:
        """Ends the subscription, and any loop that reads it."""
        self._is_closed = True
        self._running.cancel()
        await asyncio.wait([self._running])

    def __aiter__(self) -> AsyncSubscription[EventType]:
        return self

    async def __anext__(self) -> EventType:
        try:
            return await self.receive()
        except MusterError:
            if self._is_closed:
                raise StopAsyncIteration from None
            raise

    async def __aenter__(self) -> AsyncSubscription[EventType]:
        """Supports `async with`. The subscription is closed when the block exits."""
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


class Subscription(Generic[EventType]):
    """The events of a realtime channel, returned by `Client.subscribe`. Read them with `for`."""

    def __init__(self, subscription: AsyncSubscription[EventType]) -> None:
        """:meta private:"""
        self._subscription = subscription

    def receive(self, timeout: Duration | None = None) -> EventType:
        return block_on(background_loop(), self._subscription.receive(timeout))

    def close(self) -> None:
        block_on(background_loop(), self._subscription.close())

    def __iter__(self) -> Subscription[EventType]:
        return self

    def __next__(self) -> EventType:
        event = block_on(background_loop(), anext(self._subscription, None))
        if event is None:
            raise StopIteration
        return event

    def __enter__(self) -> Subscription[EventType]:
        """Supports `with`. The subscription is closed when the block exits."""
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


async def subscribe(api: Api, options: SubscribeOptions) -> AsyncSubscription[ChannelEvent]:
    subscription: AsyncSubscription[ChannelEvent] = AsyncSubscription(api, options)
    await subscription._confirmed()
    return subscription
