"""Lets a task wait inside a step without running that step again.

Parking normally drops the handler, so a replay would start the step from its first line. Instead, the worker
*keeps* the task: the server parks it, but the handler stays in memory, and may send nothing. When the wait is
over, the server gives the task back to this process, and the handler continues under the new claim.
"""

import asyncio
from typing import TYPE_CHECKING

from .._replay.frames import Assignment, FrameFields
from .._shared.errors import MusterError
from .transport import server_clock

if TYPE_CHECKING:
    from .attempt import Attempt

# How often a task that has to wait in its slot asks the server about its children.
_POLL_SECONDS = 5


class Keeping:
    def __init__(self, attempt: "Attempt") -> None:
        # True from just before the task is parked until the handler may continue.
        self.is_frozen = False
        # True from just before the task is parked until its next claim arrives.
        self.needs_claim = False
        # Done whenever the handler may continue, and then replaced.
        self.thawed: asyncio.Future[None] = attempt.loop.create_future()
        self._attempt = attempt

    async def until_thawed(self) -> None:
        """Call this before anything that needs the claim."""
        attempt = self._attempt
        if self.is_frozen and not attempt.is_own_thread():
            # Only the worker's own event loop can wait for `changed`.
            await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self.until_thawed(), attempt.loop))
        elif self.is_frozen:
            await attempt.changed.until(lambda: attempt.has_ended or not self.is_frozen)

    async def park(self, release: FrameFields) -> None:
        """Parks and keeps the task. Returns once the handler may continue, or the attempt has ended."""
        attempt = self._attempt
        self.is_frozen = True
        self.needs_claim = True
        parked_at = attempt.replay.now()
        with attempt.end_if_claim_lost():
            await attempt.transport.send("release", {**attempt.claim, **release, "keep": True})
        await attempt.transport.keep(attempt)
        if attempt.has_ended:
            return

        for scope in attempt.replay.scopes_awaiting_capacity:
            if scope.timeout_at is not None:
                scope.timeout_at += attempt.replay.now() - parked_at
        try:
            await attempt.outcomes.refresh()
        except MusterError:
            # The answer or child's result is fetched again when the task is next parked and woken.
            attempt.outcomes.refresh_soon()
        # Only a new claim makes readers discard the partial output of a failed operation.
        discards_output = bool(attempt.replay.partly_streamed) or self._has_wait_for_new_attempt()
        if discards_output:
            attempt.replay.discard_partial_output(is_dropped_by_readers=True)
        attempt.replay.outbox.begin_claim(keeps_unfinished=not discards_output)
        self._thaw()

    async def wait_in_slot(self) -> None:
        """Waits for a while without parking, because the worker cannot keep another task."""
        attempt = self._attempt
        if self._has_wait_for_new_attempt():
            attempt.replay.discard_partial_output(is_dropped_by_readers=False)
        elif await attempt.changed.wait(_POLL_SECONDS):
            return
        attempt.outcomes.refresh_soon()
        self._thaw()

    def take_claim(self, claim: Assignment) -> None:
        attempt = self._attempt
        # The handler may have changed the input.
        attempt.task = {**claim["task"], "input": attempt.task["input"]}
        attempt.number = claim["attempt"]
        attempt.claim = {"task_id": attempt.task["id"], "attempt": attempt.number}
        attempt.seen = {}
        attempt.has_earlier_output = claim["last_seq"] > 0
        attempt.has_budget = claim.get("check_budget", False)
        attempt.replay.attempt = attempt.number
        attempt.replay.now = server_clock(claim["task"], attempt.transport.clock_lead_ms)
        self.needs_claim = False
        attempt.changed.notify()

    def _has_wait_for_new_attempt(self) -> bool:
        return any(wait.needs_new_attempt for wait in self._attempt.replay.waits)

    def _thaw(self) -> None:
        """Makes every wait check whether it is over, because a parked task gets no notifications."""
        attempt = self._attempt
        self.is_frozen = False
        self.thawed.set_result(None)
        self.thawed = attempt.loop.create_future()
        attempt.event_queues.mark_stale()
        attempt.children.ask_again()
        if attempt.replay.listening:
            attempt.outcomes.on_message_notification()
        attempt.wake_all()
