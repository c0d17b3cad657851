"""Renews claims from a thread while a handler blocks the event loop, and with it the connections."""

import asyncio
import contextlib
import threading
from collections.abc import Callable

import httpx

from .._replay.frames import Claim
from .._rest.api import Api, path_of

_CHECK_SECONDS = 1.5


async def watch_loop(api: Api, claims: Callable[[], list[Claim]]) -> None:
    """Runs until it is cancelled."""
    has_run = threading.Event()
    is_over = threading.Event()

    def watch() -> None:
        with httpx.Client(**api.http_options()) as http:
            while not is_over.wait(_CHECK_SECONDS):
                for claim in [] if has_run.is_set() else claims():
                    with contextlib.suppress(httpx.HTTPError):
                        path = f"{path_of('tasks', claim['task_id'])}/renew"
                        http.post(path, json=claim, headers=api.headers)
                has_run.clear()

    threading.Thread(target=watch, name="muster-watchdog", daemon=True).start()
    try:
        while True:
            has_run.set()
            await asyncio.sleep(_CHECK_SECONDS / 2)
    finally:
        is_over.set()
