"""Stores and restores the HTTP requests and responses that an exception refers to. This module does no I/O.

A request carries credentials in its headers, body and URL. Only its method and the plain part of its URL are
stored. A response keeps its status, its other headers, and its body if the body has been read.
"""

import base64
import re
import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NoReturn
from urllib.parse import parse_qsl, urlsplit

import httpx

from .._shared.values import Object

_SECRET_NAME = re.compile(
    r"authorization|cookie|password|passwd|secret|api_?key|credential|private_?key|^_*auth$"
    r"|(^|_|access|refresh|auth)token$"
)
# Providers choose their own names for the query parameters that carry a key.
_SECRET_PARAMETER = re.compile(r"auth|key|token|session|sig|code|jwt|pass|pwd", re.IGNORECASE)
_HTTPX_MODULES = ("httpx", "httpx2")


class PartialObject(SimpleNamespace):
    """Stands in for an object of which only some fields are restored. It reports a search for any other field."""

    __slots__ = ("_on_gap",)

    def __init__(self, on_gap: Callable[[], None] = lambda: None, /, **fields: Any) -> None:
        super().__init__(**fields)
        self._on_gap = on_gap

    def __getattr__(self, name: str) -> NoReturn:
        # Libraries probe for special attributes when they print or copy a value.
        if not name.startswith("_"):
            self._on_gap()
        raise AttributeError(name)


def is_secret_name(name: object) -> bool:
    text = name.decode("latin-1") if isinstance(name, bytes) else name
    return isinstance(text, str) and bool(_SECRET_NAME.search(text[:200].lower().replace("-", "_")))


def plain_url(url: object) -> str:
    """Returns the URL without a user name, a password, a query or a fragment."""
    parts = urlsplit(str(url))
    return parts._replace(netloc=parts.netloc.rpartition("@")[2], query="", fragment="").geturl()


def may_hold_secret(url: str) -> bool:
    parts = urlsplit(url)
    parameters = parse_qsl(f"{parts.query}&{parts.fragment}", keep_blank_values=True)
    return "@" in parts.netloc or any(
        is_secret_name(name) or _SECRET_PARAMETER.search(name) for name, _ in parameters
    )


def store_headers(headers: Any) -> list[list[str]]:
    return [[str(name), str(value)] for name, value in headers.items() if not is_secret_name(name)]


def restore_headers(stored: list[list[str]]) -> httpx.Headers:
    return httpx.Headers([(name, value) for name, value in stored], encoding="utf-8")


def library_of(value: object) -> str:
    return type(value).__module__.partition(".")[0]


def is_request(value: object) -> bool:
    return all(hasattr(value, name) for name in ("method", "url", "headers")) and not is_response(value)


def is_response(value: object) -> bool:
    """Returns whether the value is the response object of an HTTP client, which holds a connection."""
    status = getattr(value, "status_code", None) or getattr(value, "status", None)
    return isinstance(status, int) and hasattr(value, "headers") and hasattr(value, "close")


def store_request(request: Any) -> Object:
    return {"library": library_of(request), "method": str(request.method), "url": plain_url(request.url)}


def store_response(response: Any, bytes_max: int) -> Object:
    fields = vars(response)
    stored: Object = {
        "library": library_of(response),
        "status": int(getattr(response, "status_code", None) or response.status),
        "headers": store_headers(response.headers),
    }
    if isinstance(reason := fields.get("reason"), str):
        stored["reason"] = reason
    if isinstance(body := fields.get("_content"), bytes):
        stored |= (
            {"body": base64.b64encode(body).decode()} if len(body) <= bytes_max else {"lacks_body": True}
        )
    if request := fields.get("_request") or fields.get("request"):
        stored["request"] = store_request(request)
    return stored


def restore_request(stored: Object, on_gap: Callable[[], None]) -> Any:
    if stored["library"] in _HTTPX_MODULES and (library := sys.modules.get(stored["library"])):
        return library.Request(stored["method"], stored["url"])
    # The errors of aiohttp print the `real_url` of their request.
    return PartialObject(on_gap, method=stored["method"], url=stored["url"], real_url=stored["url"])


def restore_response(stored: Object, on_gap: Callable[[], None], omitted_body: object) -> Any:
    """Restores a response. `omitted_body` stands in for a body that was too large to store."""
    library = sys.modules.get(stored["library"])
    headers = restore_headers(stored["headers"])
    request = restore_request(stored["request"], on_gap) if "request" in stored else None
    missing_body = omitted_body if stored.get("lacks_body") else None
    body = base64.b64decode(stored["body"]) if "body" in stored else missing_body

    if library and stored["library"] in _HTTPX_MODULES:
        response = library.Response(
            stored["status"], headers=headers.raw, stream=library.ByteStream(b""), request=request
        )
        response.is_closed = True
        response.is_stream_consumed = True
    elif library and stored["library"] == "requests":
        response = library.Response()
        response.status_code = stored["status"]
        response.reason = stored.get("reason")
        response.headers.update(headers)
        response.encoding = library.utils.get_encoding_from_headers(response.headers)
        response.request = request
        response.url = request and request.url
        response._content_consumed = True
    else:
        status = stored["status"]
        return PartialObject(
            on_gap, status=status, status_code=status, reason=stored.get("reason"), headers=headers
        )

    if body is not None:
        response._content = body
    return response
