"""A client for one Phoenix channel, on its own WebSocket.

The client reconnects automatically, and resends the messages that got no reply.
"""

import asyncio
import itertools
import json
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from socket import SHUT_RDWR
from typing import Literal, TypedDict

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException

from .._shared.errors import InvalidRequest, MusterError, Unauthorized, Unavailable
from .._shared.values import Object, encode
from .api import VERSION_HEADER, Api, back_off, bearer, tls_context

log = logging.getLogger("muster_agents")

_RETRYABLE_CODES = {
    "channel_crash",
    "draining",
    "internal_error",
    "join crashed",
    "overloaded",
    "owner_unreachable",
    "rate_limited",
    "starting",
    "store_unavailable",
    "unmatched topic",
}
FIRST_CONNECTS_MAX = 6
# A new connection may succeed after one of these errors.
SOCKET_ERRORS = (OSError, EOFError, asyncio.TimeoutError, WebSocketException, Unavailable)


class _Reply(TypedDict):
    status: Literal["ok", "error"]
    response: Object


def _unauthorized_error(error: InvalidStatus) -> Unauthorized:
    try:
        reason = json.loads(error.response.body or b"")["errors"][0]["message"]
    except (ValueError, LookupError, TypeError):
        reason = f"HTTP {error.response.status_code}"
    message = f"Muster rejected this key ({reason}): set MUSTER_KEY to a valid agent key with default scopes."
    return Unauthorized(message, "unauthorized")


def raise_if_version_rejected(error: Exception) -> None:
    """Raises a final error if the server has rejected a WebSocket because of this library's version."""
    if not isinstance(error, InvalidStatus):
        return
    with suppress(ValueError, LookupError, TypeError):
        rejection = json.loads(error.response.body or b"")["errors"][0]
        details = rejection["details"]
        if details["reason"] in ("server_too_old", "library_too_old"):
            raise InvalidRequest(rejection["message"], details["reason"], details) from None


@asynccontextmanager
async def open_socket(api: Api, path: str) -> AsyncIterator[ClientConnection]:
    """Opens a WebSocket to the server with the current key, and closes it when the block exits."""
    try:
        key = await api.key.current()
    except Exception as error:
        raise Unavailable(f"the `key` function failed: {error}", "unreachable") from error

    proxy_options: Object = {"proxy_ssl": api.proxy_tls} if api.proxy_tls else {}
    async with connect(
        f"ws{api.url.removeprefix('http')}{path}",
        additional_headers=VERSION_HEADER | bearer(key),
        ssl=tls_context() if api.url.startswith("https") else None,
        proxy=api.proxy,
        compression=None,
        max_size=None,
        open_timeout=5,
        close_timeout=1,
        # When a node has been dead for 20 seconds, the cluster takes away the tasks of the workers that
        # were connected to it. These pings detect a dead node well before then.
        ping_interval=3,
        ping_timeout=10,
        **proxy_options,
    ) as socket:
        yield socket


class Channel:
    def __init__(self, api: Api, path: str, topic: str, parameters: Object) -> None:
        self.is_ready = asyncio.Event()
        self._api = api
        self._path = path
        self._topic = topic
        self._parameters = encode(parameters)
        self._refs = itertools.count(1)
        self._replies: dict[str, asyncio.Future[_Reply]] = {}
        self._socket: ClientConnection | None = None
        self._disconnected_socket: ClientConnection | None = None

    @property
    def is_usable(self) -> bool:
        """Like `is_ready`, but it is false as soon as another thread has called `force_disconnect`."""
        return self.is_ready.is_set() and self._socket is not self._disconnected_socket

    async def until_usable(self) -> None:
        while not self.is_usable:
            self.is_ready.clear()
            await self.is_ready.wait()

    def force_disconnect(self) -> None:
        """Disconnects from another thread while the event loop is blocked.

        The channel reconnects when the loop resumes.
        """
        if socket := self._socket:
            self._disconnected_socket = socket
            # The socket is duplicated because uvloop allows `shutdown` only on a duplicate. Errors are
            # ignored because the transport may already be closed, and then has no socket.
            with suppress(OSError, AttributeError), socket.transport.get_extra_info("socket").dup() as raw:
                raw.shutdown(SHUT_RDWR)

    async def run(
        self, on_join: Callable[[], Awaitable[None]] | None, on_event: Callable[[str, Object], None]
    ) -> None:
        """Stays connected until it is cancelled or the server rejects it."""
        await self._api.check_version()
        failures = 0
        has_joined = False
        was_rejected = False
        last_logged = ""

        while True:
            try:
                async with open_socket(self._api, f"{self._path}/websocket?vsn=2.0.0") as self._socket:
                    reader = asyncio.create_task(self._read(self._socket, on_event))
                    await self.push_once("phx_join", self._parameters)
                    if on_join:
                        await on_join()
                    failures = 0
                    has_joined = True
                    was_rejected = False
                    last_logged = ""
                    if not reader.done() and self._socket is not self._disconnected_socket:
                        self.is_ready.set()
                    await reader
                log.warning("the connection to Muster was lost; reconnecting")
            except SOCKET_ERRORS as error:
                raise_if_version_rejected(error)
                if isinstance(error, InvalidStatus) and error.response.status_code in (401, 403):
                    if was_rejected or self._api.key.function is None:
                        raise _unauthorized_error(error) from None
                    was_rejected = True
                reason = f"the WebSocket connection failed: {str(error) or 'timed out'}"
                failure = error if isinstance(error, Unavailable) else self._api.unreachable(reason)
                if not has_joined and failures >= FIRST_CONNECTS_MAX:
                    raise failure from None
                if has_joined and str(failure) != last_logged:
                    last_logged = str(failure)
                    log.warning("%s", last_logged)
            await back_off(failures)
            failures += 1

    async def _read(self, socket: ClientConnection, on_event: Callable[[str, Object], None]) -> None:
        try:
            async for frame in socket:
                _, ref, _, event, payload = json.loads(frame)
                if socket is self._disconnected_socket:
                    self.is_ready.clear()
                if event in ("phx_error", "phx_close"):
                    break
                if event != "phx_reply":
                    on_event(event, payload)
                elif (reply := self._replies.pop(ref, None)) and not reply.done():
                    reply.set_result(payload)
        except ConnectionClosed:
            pass
        finally:
            self._socket = None
            self.is_ready.clear()
            for reply in self._replies.values():
                if not reply.done():
                    reply.set_result({"status": "error", "response": {"reason": "channel_crash"}})
            self._replies.clear()

    async def push(self, event: str, payload: bytes, disconnects_max: float = math.inf) -> bool:
        """Sends a message until it is acknowledged. Returns False after `disconnects_max` lost connections."""
        failures = 0
        disconnects = 0
        while await self.is_ready.wait() and disconnects < disconnects_max:
            try:
                await self.push_once(event, payload)
                return True
            except Unavailable as error:
                if error.code in ("unreachable", "channel_crash"):
                    disconnects += 1
                await back_off(failures, error.details.get("retry_after_ms", 0))
                failures += 1
        return False

    async def push_once(self, event: str, payload: bytes) -> Object:
        if not self._socket:
            raise self._api.unreachable("disconnected")

        ref = str(next(self._refs))
        pending: asyncio.Future[_Reply] = asyncio.get_running_loop().create_future()
        self._replies[ref] = pending
        try:
            # The payload is already JSON, so it is spliced in as the last item of the frame's array.
            await self._socket.send(
                b"%b,%b]" % (encode(["1", ref, self._topic, event])[:-1], payload), text=True
            )
        except ConnectionClosed as error:
            raise self._api.unreachable("disconnected") from error

        reply: _Reply = await pending
        response = reply["response"]
        if reply["status"] == "ok":
            return response

        code: str = response["reason"]
        error_type = Unavailable if code in _RETRYABLE_CODES else MusterError
        raise error_type(response.get("message") or code, code, response)
