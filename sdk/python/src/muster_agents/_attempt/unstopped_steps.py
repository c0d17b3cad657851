"""Reports a step whose function may overlap with the step's next try.

A thread cannot be interrupted, and the function of a step with an undo is allowed to finish.
"""

import asyncio
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from .._replay.records import Record
from .._replay.scope import Scope
from .._shared import warnings

if TYPE_CHECKING:
    from .attempt import Attempt

# A thread that checks `task.cancelled` gets this long to return.
_GRACE_SECONDS = 1


class UnstoppedSteps:
    def __init__(self, attempt: "Attempt") -> None:
        self._attempt = attempt
        # The functions that run on after their step's timeout, by record key.
        self._timed_out: dict[str, asyncio.Task[Any]] = {}
        # The names of the steps that the end of the attempt could not interrupt.
        self._uninterrupted_names: list[str] = []

    def note_timeout(self, scope: Scope, running: asyncio.Task[Any]) -> None:
        self._timed_out[scope.key] = running
        running.add_done_callback(lambda _: self._timed_out.pop(scope.key, None))

    def note_end_of_attempt(self, scope: Scope) -> None:
        self._uninterrupted_names.append(scope.operation.label)

    def warn_before_next_try(self, repeated: Iterable[Record]) -> None:
        for record in repeated:
            if record["key"] in self._timed_out:
                self._attempt.warn(warnings.step_still_running(record["name"]))

    async def warn_before_next_attempt(self) -> None:
        """Call this after the attempt has ended, and before the server learns of that."""
        stop = self._attempt.stop
        if stop.reason not in ("timed_out", "shutdown") or not self._uninterrupted_names:
            return
        if not await stop.wait_for_steps(_GRACE_SECONDS):
            for name in self._uninterrupted_names:
                self._attempt.warn(warnings.step_outlives_attempt(name))
