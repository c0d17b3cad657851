"""Tells the server when the steps of an ended attempt have stopped running.

A thread cannot be interrupted, so a step may outlive its attempt. The server holds back the task's cleanups
until the worker reports `stopped`. Otherwise a refund could overtake the charge that it should undo.

Interrupting a step does not recall a request that the step has sent. The report then says `interrupted`, and
the server gives a task that has cleanups a warning.
"""

import asyncio
import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from .._replay.records import RecordChanges
from .._rest.api import path_of
from .._shared.errors import InvalidRequest, MusterError
from .._shared.values import Object

if TYPE_CHECKING:
    from .attempt import Attempt

# The server starts the cleanups after this long, even without a report.
_REPORT_SECONDS = 60
# An async step that has just been cancelled gets this long to exit, which usually saves both reports.
_EXIT_SECONDS = 0.05
_RESULTS_MAX = 100


class StopReports:
    def __init__(self, attempt: "Attempt") -> None:
        self._attempt = attempt
        self._has_announced = False
        self._interrupted_at = -math.inf
        # The results of steps with an undo that the server has not stored, by record key.
        self._results: dict[str, RecordChanges] = {}
        self._stored_keys: set[str] = set()

    @property
    def is_due(self) -> bool:
        """Whether the server waits for a report about this attempt, which has ended."""
        return self._has_announced or self._attempt.is_lost or self._attempt.stop.has_running_steps

    @property
    def _may_request_arrive(self) -> bool:
        return time.monotonic() - self._interrupted_at < _REPORT_SECONDS

    def note_interruption(self) -> None:
        """Notes that a step has ended without the response to a request that it may have sent."""
        self._interrupted_at = time.monotonic()

    def keep_result(self, key: str, encoded: RecordChanges) -> None:
        """Remembers a result for the step's undo. Any thread may call this."""
        if key not in self._stored_keys:
            self._results[key] = encoded

    def forget_result(self, key: str) -> None:
        self._stored_keys.add(key)
        self._results.pop(key, None)

    async def announce(self) -> None:
        """Reports `stopping` if a step is still running, or if its request may still arrive."""
        if self._has_announced:
            return
        if not await self._attempt.stop.wait_for_steps(_EXIT_SECONDS) or self._may_request_arrive:
            self._has_announced = True
            with suppress(MusterError, asyncio.TimeoutError):
                await self._post("stopping", {})

    async def report(self) -> None:
        """Reports `stopped` once the attempt's code has exited."""
        stop = self._attempt.stop
        await self.announce()
        # After a revocation, the handler's `finally` blocks may still have effects.
        wait = stop.wait_until_exited if self._attempt.is_lost else stop.wait_for_steps
        if not await wait(_REPORT_SECONDS):
            return

        results = [{"step": key, **encoded} for key, encoded in list(self._results.items())[:_RESULTS_MAX]]
        fields = {"interrupted": True} if self._may_request_arrive else {}
        with suppress(MusterError, asyncio.TimeoutError):
            try:
                await self._post("stopped", {**fields, "results": results})
            except InvalidRequest:
                if results:
                    await self._post("stopped", fields)

    async def _post(self, route: str, fields: Object) -> None:
        attempt = self._attempt
        path = f"{path_of('tasks', attempt.task['id'])}/{route}"
        request = attempt.api.request("POST", path, {"attempt": attempt.number, **fields})
        await asyncio.wait_for(request, _REPORT_SECONDS)
