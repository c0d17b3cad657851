"""Checks whether new handler code can resume the tasks that are waiting (parked) on a server.

A parked task resumes by replaying its handler against the recorded steps, so a code change can break it. This
module replays each parked task as a dry run, and reports the result as a `Finding`.

The dry run never runs a step. To get past a step that the new code has added, it uses a mock result from
`added`.
"""

import asyncio
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from .._replay.frames import Assignment
from .._rest.api import path_of
from .._shared.documents import ParkedTask
from .._shared.errors import InvalidRequest, NotFound
from .._shared.values import Object
from .._worker.handler import Registration, call_handler
from .attempt import CheckAttempt, ReadOnlyApi
from .findings import OK, RESUMED, Finding, judge, unreadable, unserved

_REPLAYS_AT_ONCE = 16


class Check:
    def __init__(
        self, registrations: Sequence[Registration], added: Mapping[str, Any], timeout_seconds: float
    ) -> None:
        self._registrations = registrations
        self._added = added
        self._timeout_seconds = timeout_seconds
        self._slots = asyncio.Semaphore(_REPLAYS_AT_ONCE)

    async def run(self, apis: Sequence[ReadOnlyApi]) -> list[Object]:
        """Returns each parked task that one of the API keys can replay, merged with the finding for that task."""
        parked: dict[str, tuple[ReadOnlyApi, ParkedTask]] = {}
        try:
            for api in apis:
                parked |= {task["id"]: (api, task) for task in await api.items("/api/v1/queues/parked")}
            findings = await asyncio.gather(*(self._check(api, task) for api, task in parked.values()))
        finally:
            for api in apis:
                await api.close()
        return [task | asdict(finding) for (_, task), finding in zip(parked.values(), findings, strict=True)]

    async def _check(self, api: ReadOnlyApi, task: ParkedTask) -> Finding:
        capability = task["capability"]
        version = task["version"]
        same_capability = [
            registration for registration in self._registrations if registration.serves(capability)
        ]
        serving = [
            registration
            for registration in same_capability
            if version in (None, registration.version, *registration.continues)
        ]
        if not serving:
            return unserved(capability, version, bool(same_capability))

        try:
            return await self._replay(api, task["id"], serving[0])
        except NotFound:
            return RESUMED
        except InvalidRequest as error:
            return unreadable(error)

    async def _replay(self, api: ReadOnlyApi, id: str, registration: Registration) -> Finding:
        path = f"{path_of('tasks', id)}/replay"
        async with self._slots:
            claim: Assignment = await api.request("GET", path)
            # Without step records or a checkpoint, the task starts from the beginning, so there is nothing to
            # compare the handler with.
            if not claim.get("records") and not claim.get("checkpoint"):
                return OK
            attempt = CheckAttempt(api, claim, self._added)
            await attempt.start(lambda: call_handler(registration, attempt))
            deadline = time.monotonic() + self._timeout_seconds
            await attempt.until_stopped(deadline)

        try:
            # This call mostly waits, so it runs outside the semaphore and does not delay the checks of other
            # tasks.
            await attempt.await_other_branches(deadline)
            finding = judge(attempt, is_strict=registration.is_strict)
        finally:
            attempt.close()

        # A real worker may have resumed the task during the check. In that case, one of the check's reads
        # may have failed. So a problem that it found
        # cannot be trusted.
        if finding != OK and (await api.request("GET", path))["attempt"] != claim["attempt"]:
            return RESUMED
        return finding
