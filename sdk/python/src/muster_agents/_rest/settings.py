"""Finds the server's URL and a key: in the arguments, the environment or ./.env."""

import asyncio
import inspect
import os
import re
from collections.abc import Awaitable, Callable
from pathlib import Path

import httpx

from .._shared.errors import InvalidRequest, MusterError, Unauthorized

KeyFunction = Callable[[], str | Awaitable[str | None] | None]
"""A function that returns the current key. It is called for each request, stream and WebSocket connection."""

_ASSIGNMENT = re.compile(r"""\s*(?:export\s+)?(MUSTER_\w+)\s*=\s*(?:"([^"]*)|'([^']*)|([^#]*))""")
_LOOPBACK = re.compile(r"(localhost|127(\.\d+){3}|\[::1\])(:|/|$)", re.IGNORECASE)
_BLANKS_AND_QUOTES = " \t\r\n\"'"


def read_env_file(path: Path) -> dict[str, str]:
    try:
        text = path.read_bytes().decode("utf-8-sig")
    except OSError:
        return {}
    except UnicodeDecodeError:
        raise InvalidRequest(f"{path} is not in UTF-8: save it as UTF-8.", "invalid_setting") from None

    saved = {}
    for match in filter(None, map(_ASSIGNMENT.match, text.splitlines())):
        name = match[1]
        value = (match[2] or match[3] or match[4] or "").strip()
        # Most values end at the first white space. Names and durations are kept whole, because a name may
        # contain spaces, and "5 min" must not be read as five seconds.
        saved[name] = value if name.endswith(("_NAME", "_SECONDS")) else re.split(r"""[\s"'#]""", value)[0]
    return saved


def setting(*names: str) -> str:
    saved = read_env_file(Path(".env"))
    return next(filter(None, (os.environ.get(name) or saved.get(name) for name in names)), "")


def find_url(argument: str | None) -> str:
    url = (argument or setting("MUSTER_URL") or "http://127.0.0.1:4000").strip(_BLANKS_AND_QUOTES)
    if "://" not in url:
        url = f"{'http' if _LOOPBACK.match(url) else 'https'}://{url}"
    try:
        parsed = httpx.URL(re.sub("^ws", "http", url))
    except httpx.InvalidURL:
        parsed = httpx.URL()
    if parsed.scheme not in ("http", "https") or not parsed.host or (parsed.port or 0) > 65535:
        raise InvalidRequest("Set MUSTER_URL to an address like http://127.0.0.1:4000.", "invalid_url")
    return str(parsed).rstrip("/").removesuffix("/api/v1")


def find_signing_key(argument: str | None) -> str:
    if seed := argument or setting("MUSTER_SIGNING_KEY"):
        return seed.strip(_BLANKS_AND_QUOTES)
    advice = "Set MUSTER_SIGNING_KEY, or run `muster init` to create a key"
    raise MusterError(f"Offers and signed messages need a signing key. {advice}.", "no_signing_key")


def _checked_key(value: object, error_message: str) -> str:
    key = value.strip(_BLANKS_AND_QUOTES) if isinstance(value, str) else ""
    if not re.fullmatch("[!-~]+", key):
        raise Unauthorized(error_message, "unauthenticated")
    return key


class KeySource:
    """An API key, or a function that returns one."""

    def __init__(self, key_or_function: str | KeyFunction | None, *names: str) -> None:
        self.function = key_or_function if callable(key_or_function) else None
        self.latest = ""
        # Text that is appended to the server's reason for rejecting the key.
        self.advice = ""
        if self.function is None:
            missing = f"Set {names[0]} to an agent key, or run `muster dev` in this folder to create one."
            self.latest = _checked_key(key_or_function or setting(*names), missing)
            is_token = "." in self.latest
            self.advice = "" if is_token else f": set {names[0]} to the key of an agent on that server"

    async def current(self) -> str:
        if self.function is not None:
            # Call the key function in a thread, because it may block. It may even call a synchronous client
            # that runs on this event loop, which would deadlock without the thread.
            result = await asyncio.to_thread(self.function)
            key = await result if inspect.isawaitable(result) else result
            self.latest = _checked_key(key, "The `key` function did not return a key or token.")
        return self.latest
