"""Sends REST requests and reads event streams, and retries them while the server is unreachable."""

import asyncio
import functools
import json
import math
import random
import ssl
import sys
import time
from collections.abc import AsyncGenerator, Mapping
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any, cast
from urllib.parse import quote

import httpx

from .._shared.documents import FileMetadata, StreamEvent, Turn
from .._shared.errors import InvalidRequest, MusterError, Unauthorized, Unavailable, error_class
from .._shared.notices import warn_once
from .._shared.values import Object, encode, without_none
from .._shared.version import VERSION
from .proxy import find_proxy
from .settings import KeyFunction, KeySource, find_url
from .uploads import UploadContent

# How long to retry a request. Until the server has responded once, a failure probably means a wrong URL, so
# the shorter limit applies.
FIRST_CONTACT_SECONDS = 5
OUTAGE_SECONDS = 300
# The server sends a comment on an idle event stream every 15 seconds, so a healthy stream never times out.
_TIMEOUT = httpx.Timeout(40, connect=5)
_CONCURRENT_REQUESTS = 32
_PAGE_ITEMS = 100
_DEFAULT_LIMIT = 100
# A response without any of these fields is not from Muster. The routes under /v1 have no `data` envelope.
_RESPONSE_FIELDS = ("data", "token", "delivered", "peers", "peerId")
# The server rejects a request if the version in this header does not suit its own.
VERSION_HEADER = {"muster-library": VERSION}

tls_context = functools.cache(httpx.create_ssl_context)


@functools.cache
def _proxy_tls_context() -> ssl.SSLContext:
    """Also trusts the system's certificates, as httpx does for a proxy."""
    context = httpx.create_ssl_context()
    context.load_default_certs()
    return context


def bearer(key: str) -> dict[str, str]:
    return {"authorization": f"Bearer {key}"}


async def back_off(failures: int, at_least_ms: float = 0) -> None:
    """Sleeps before a retry.

    The delay stays well below ten seconds, because the server takes away the tasks of a worker that has been
    disconnected for that long.
    """
    await asyncio.sleep(at_least_ms / 1000 + 0.125 * 2 ** min(failures, 4) * random.uniform(0.5, 1))


def path_of(collection: str, name: str) -> str:
    if not name.strip("."):
        raise InvalidRequest(
            f"{name!r} is not a valid name or id for {collection}: it must not be empty or consist only "
            "of dots",
            "invalid_payload",
        )
    return f"/api/v1/{collection}/{quote(name, safe='')}"


@dataclass
class _RetryState:
    """The state of one request or stream across its retries."""

    # The API key for all tries of this request. The application's key function is called again only if the
    # server rejects the key. Calling it for every try would be risky, because the function may fail during
    # the same outage.
    key: str = field(repr=False)
    has_renewed_key: bool = False
    failure_times: list[float] = field(default_factory=list)


@dataclass
class _Pool:
    """The state that the requests of one event loop share. A connection only works in the loop that opened it."""

    http: httpx.AsyncClient
    concurrency: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(_CONCURRENT_REQUESTS))
    version_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The error of the latest version check that failed.
    version_error: MusterError | None = None


class Api:
    def __init__(self, url: str | None, key: str | KeyFunction | None, *key_names: str) -> None:
        self.url = find_url(url)
        self.key = KeySource(key, *key_names)
        self.proxy = find_proxy(self.url)
        self.proxy_tls = _proxy_tls_context() if self.proxy and self.proxy.startswith("https:") else None
        self._retry_seconds = FIRST_CONTACT_SECONDS
        self._pools: dict[asyncio.AbstractEventLoop, _Pool] = {}
        self._is_version_checked = False

    @property
    def headers(self) -> dict[str, str]:
        """The headers for a request with the most recently used key."""
        return VERSION_HEADER | bearer(self.key.latest)

    def http_options(self) -> Object:
        """Returns the options that an httpx client needs to reach the server."""
        proxy = httpx.Proxy(self.proxy, ssl_context=self.proxy_tls) if self.proxy else None
        return {"base_url": self.url, "verify": tls_context(), "proxy": proxy, "trust_env": False}

    def _pool(self) -> _Pool:
        loop = asyncio.get_running_loop()
        if loop not in self._pools:
            self._pools = {other: pool for other, pool in self._pools.items() if not other.is_closed()}
            http = httpx.AsyncClient(
                **self.http_options(),
                headers=VERSION_HEADER | {"content-type": "application/json"},
                timeout=_TIMEOUT,
                limits=httpx.Limits(max_connections=None),
            )
            self._pools[loop] = _Pool(http)
        return self._pools[loop]

    async def close(self) -> None:
        if pool := self._pools.pop(asyncio.get_running_loop(), None):
            await pool.http.aclose()

    async def check_version(self) -> None:
        """Raises if the server is too old or too new for this library. Only the first success needs a request."""
        if self._is_version_checked:
            return

        pool = self._pool()
        earlier_error = pool.version_error
        async with pool.version_lock:
            # Another caller may have made the request while this one waited for the lock.
            if self._is_version_checked:
                return
            if pool.version_error and pool.version_error is not earlier_error:
                raise pool.version_error
            try:
                await self._request_version(pool.http)
            except MusterError as error:
                pool.version_error = error
                raise
            self._is_version_checked = True

    async def _request_version(self, http: httpx.AsyncClient) -> None:
        """The server compares the versions. This route needs no key."""
        retry_state = _RetryState(key="")
        while True:
            try:
                response = await http.get("/api/v1/version")
                # A 404 that is not Muster's may come from an ingress that has no node behind it yet.
                if (
                    response.status_code == 404
                    and self.error_from_response(response).code == "route_not_found"
                ):
                    raise InvalidRequest(
                        f"{self.url} is not a Muster server of version {VERSION} or newer: upgrade the server to "
                        f"{VERSION}, or correct MUSTER_URL.",
                        "server_too_old",
                    )
                self._checked_envelope(response)
                return
            except (httpx.RequestError, Unavailable) as error:
                await self._recover(error, retry_state)

    async def request(
        self, method: str, path: str, body: Mapping[str, object] | None = None, **query: Any
    ) -> Any:
        envelope = await self._envelope(method, path, body, query)
        return envelope.get("data", envelope)

    async def get_envelope(self, path: str, **query: Any) -> Object:
        """Returns the whole response, including the fields beside `data`."""
        return await self._envelope("GET", path, None, query)

    async def upload(self, path: str, content: UploadContent, media_type: str, **query: Any) -> FileMetadata:
        """Uploads a file. A retry is safe, because the server treats a repeated upload as the same file."""
        headers = {"content-type": media_type, "content-length": str(content.size)}
        return cast(FileMetadata, (await self._send("POST", path, content, query, headers))["data"])

    async def download(self, path: str, size: int, **query: Any) -> AsyncGenerator[bytes, None]:
        """Yields exactly `size` bytes. After an interruption, it requests the remaining range."""
        await self.check_version()
        retry_state = _RetryState(await self.key.current())
        yielded_bytes = 0
        params = without_none(**query)

        while yielded_bytes < size:
            headers = {**bearer(retry_state.key), "accept-encoding": "identity"}
            if yielded_bytes:
                headers["range"] = f"bytes={yielded_bytes}-"
            try:
                async with self._pool().http.stream("GET", path, params=params, headers=headers) as response:
                    if response.status_code not in (200, 206):
                        await response.aread()
                        raise self.error_from_response(response)
                    # A proxy may ignore the range.
                    offset = yielded_bytes if response.status_code == 206 else 0
                    async for piece in response.aiter_bytes():
                        offset += len(piece)
                        if offset > size:
                            raise MusterError(
                                f"the download from {self.url} returned more bytes than the size of the file",
                                "invalid_response",
                            )
                        if offset > yielded_bytes:
                            yield piece[yielded_bytes - offset :]
                            yielded_bytes = offset
                            retry_state = _RetryState(retry_state.key)
                raise httpx.ReadError("the download was interrupted")
            except (httpx.RequestError, Unauthorized, Unavailable) as error:
                if yielded_bytes < size:
                    await self._recover(error, retry_state)

    async def turns(self, path: str, **query: Any) -> list[Turn]:
        """Returns the turns on all pages of a history, oldest first."""
        return [turn for page in reversed(await self._pages(path, **query)) for turn in page]

    async def items(self, path: str, limit: int = sys.maxsize, **query: Any) -> list[Any]:
        """Reads a paginated list, up to `limit` items."""
        pages = await self._pages(path, limit, limit=min(limit, _PAGE_ITEMS), **query)
        return [item for page in pages for item in page][:limit]

    async def newest_items(
        self, path: str, limit: int | None, method_name: str, /, **query: Any
    ) -> list[Any]:
        """Like `items`, with a default limit. Logs a warning if that default cuts the list short."""
        if limit is not None:
            return await self.items(path, limit, **query)

        items = await self.items(path, _DEFAULT_LIMIT + 1, **query)
        if len(items) > _DEFAULT_LIMIT:
            warn_once(
                f"`{method_name}()` returned only the first {_DEFAULT_LIMIT} items, but there are more. Pass "
                "`limit` to choose how many you get."
            )
        return items[:_DEFAULT_LIMIT]

    async def _pages(self, path: str, enough: float = math.inf, /, **query: Any) -> list[list[Any]]:
        """Returns the pages of a list, stopping early once they have `enough` items."""
        pages: list[list[Any]] = []
        while True:
            page = await self._envelope("GET", path, None, query)
            pages.append(page["data"])
            query["cursor"] = page["meta"]["pagination"]["cursor"]
            enough -= len(page["data"])
            if not query["cursor"] or enough <= 0:
                return pages

    async def turn(self, task_id: str) -> Turn:
        turns: list[Turn] = await self.request("GET", f"{path_of('tasks', task_id)}/history", limit=1)
        return turns[-1]

    async def events(self, path: str, after: str) -> AsyncGenerator[tuple[str, StreamEvent], None]:
        """Yields server-sent events. It reconnects after every interruption, so the caller must detect the end."""
        await self.check_version()
        retry_state = _RetryState(await self.key.current())
        while True:
            headers = {**bearer(retry_state.key), "accept": "text/event-stream", "last-event-id": after}
            try:
                async with self._pool().http.stream("GET", path, headers=headers) as response:
                    if "text/event-stream" not in response.headers.get("content-type", ""):
                        await response.aread()
                        raise self.error_from_response(response)
                    self._retry_seconds = OUTAGE_SECONDS
                    async with aclosing(_read_events(response)) as events:
                        async for event in events:
                            if event["event"] != "stream.interrupted":
                                retry_state.failure_times.clear()
                                after = event.get("id", after)
                                yield event["event"], json.loads(event["data"])
                raise httpx.ReadError("the stream was interrupted")
            except (httpx.RequestError, Unauthorized, Unavailable) as error:
                await self._recover(error, retry_state)

    async def _envelope(
        self, method: str, path: str, body: Mapping[str, object] | None, query: Object
    ) -> Object:
        return await self._send(method, path, None if body is None else encode(body), query, {})

    async def _send(
        self,
        method: str,
        path: str,
        body: bytes | UploadContent | None,
        query: Object,
        headers: dict[str, str],
    ) -> Object:
        await self.check_version()
        pool = self._pool()
        retry_state = _RetryState(await self.key.current())
        while True:
            try:
                async with pool.concurrency:
                    response = await pool.http.request(
                        method,
                        path,
                        content=body.pieces() if isinstance(body, UploadContent) else body,
                        params=without_none(**query),
                        headers=headers | bearer(retry_state.key),
                    )
                return self._checked_envelope(response)
            except (httpx.RequestError, Unauthorized, Unavailable) as error:
                await self._recover(error, retry_state)

    def _checked_envelope(self, response: httpx.Response) -> Object:
        envelope = _json_object(response)
        if not response.is_success or envelope.keys().isdisjoint(_RESPONSE_FIELDS):
            raise self.error_from_response(response)
        self._retry_seconds = OUTAGE_SECONDS
        return envelope

    async def _recover(self, error: httpx.RequestError | MusterError, retry_state: _RetryState) -> None:
        """Prepares the next try by renewing the key or sleeping, or raises the error if the request should give up."""
        if isinstance(error, Unauthorized):
            if self.key.function is None or retry_state.has_renewed_key:
                raise error
            retry_state.key = await self.key.current()
            retry_state.has_renewed_key = True
            return

        retry_state.has_renewed_key = False
        failure = error if isinstance(error, MusterError) else self.unreachable(str(error) or "timed out")
        retry_state.failure_times.append(time.monotonic())
        if retry_state.failure_times[-1] - retry_state.failure_times[0] > self._retry_seconds:
            raise failure from None
        await back_off(len(retry_state.failure_times), failure.details.get("retry_after_ms", 0))

    def unreachable(self, reason: str) -> Unavailable:
        route = ""
        advice = "start it with `muster dev`"
        if self.proxy:
            route = f" through the proxy {httpx.URL(self.proxy).netloc.decode()}"
            advice = "add Muster's host name to NO_PROXY"
        message = f"Cannot reach Muster at {self.url}{route} ({reason}): {advice}, or correct MUSTER_URL."
        return Unavailable(message, "unreachable")

    def error_from_response(self, response: httpx.Response) -> MusterError:
        status = response.status_code
        match _json_object(response):
            case {"errors": [{"message": str(message), "details": {"reason": str(code)}} as first, *_]}:
                self._retry_seconds = OUTAGE_SECONDS
                details = first["details"] | without_none(field=first.get("field"))
            case {"error": str(code), "message": str(message)}:
                details = {}
            case _:
                code = "unreachable"
                message = str(self.unreachable(f"HTTP {status}"))
                details = {}

        if code == "unauthenticated":
            message = f"{self.url} rejected this key ({message}){self.key.advice}."
        elif code in ("route_not_found", "method_not_allowed"):
            message = f"{self.url} does not have this API route: correct MUSTER_URL."
        return error_class(status, code)(message, code, details)


def _json_object(response: httpx.Response) -> Object:
    try:
        body = response.json()
    except ValueError:
        return {}
    return body if isinstance(body, dict) else {}


async def _read_events(response: httpx.Response) -> AsyncGenerator[dict[str, str], None]:
    """Parses server-sent events. `aiter_lines` is not used, because it also splits at characters such as U+2028."""
    line = bytearray()
    fields: dict[str, str] = {}
    async for received in response.aiter_bytes():
        *ends, rest = received.split(b"\n")
        for end in ends:
            name, colon, value = (line + end).decode().partition(":")
            line.clear()
            if colon:
                fields[name] = value.strip()
            elif "event" in fields:
                yield fields
                fields = {}
        line += rest
