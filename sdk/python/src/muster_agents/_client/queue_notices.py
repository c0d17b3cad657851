"""Logs why a task is held, or why no worker may claim it, while a client waits for that task."""

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from weakref import WeakKeyDictionary

from .._rest.api import Api, path_of
from .._shared.documents import TaskHold
from .._shared.errors import MusterError

log = logging.getLogger("muster_agents")

# The pauses before the first requests, and before each later one.
_FIRST_PAUSES_SECONDS = (3, 12)
_LATER_PAUSE_SECONDS = 60
# A client may wait for thousands of tasks, so its requests are at least this far apart. The others are skipped.
_REQUEST_GAP_SECONDS = 1
_last_request_times: WeakKeyDictionary[Api, float] = WeakKeyDictionary()


class QueueNotices:
    def __init__(self, api: Api, task_id: str) -> None:
        # The reason and the remedy that the server gave last, or an empty string.
        self.latest = ""
        self._api = api
        self._task_id = task_id
        self._logged: set[str] = set()

    @contextmanager
    def watching(self) -> Iterator[None]:
        watcher = asyncio.create_task(self._watch())
        try:
            yield
        finally:
            watcher.cancel()

    async def _watch(self) -> None:
        pauses = iter(_FIRST_PAUSES_SECONDS)
        while True:
            await asyncio.sleep(next(pauses, _LATER_PAUSE_SECONDS))
            now = time.monotonic()
            if now - _last_request_times.get(self._api, 0) >= _REQUEST_GAP_SECONDS:
                _last_request_times[self._api] = now
                with suppress(MusterError):
                    await self._ask()

    async def _ask(self) -> None:
        task = await self._api.request("GET", path_of("tasks", self._task_id))
        self.latest = ""
        if hold := task.get("hold"):
            self._report(describe_hold(hold), "held")
        for warning in task.get("warnings", ()):
            if warning["code"].startswith("no_worker"):
                self._report(f"{warning['message']} {warning['remedy']}", warning["code"])

    def _report(self, text: str, code: str) -> None:
        self.latest = text
        if text not in self._logged:
            self._logged.add(text)
            log.warning("task %s: %s [%s]", self._task_id, text, code)


def describe_hold(hold: TaskHold) -> str:
    if hold.get("reason") != "replay_diverged":
        return f"The task is held. {hold.get('message', '')}".strip()
    place = f" at '{hold['step']}'" if "step" in hold else ""
    return f"The task is held{place}, because its code has changed or is not deterministic: {hold['message']}"
