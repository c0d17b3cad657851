"""Takes the tasks of one capability on one connection, and runs an attempt for each."""

import asyncio
import itertools
import time
from collections.abc import Callable
from typing import cast

from .._attempt.attempt import Attempt, log
from .._replay.frames import Action, Assignment, Frame
from .._rest.api import Api, path_of
from .._rest.channel import Channel
from .._rest.negotiator import Negotiator
from .._shared.documents import Child
from .._shared.errors import MusterError, Unavailable
from .._shared.values import Object, encode
from .handler import Registration, call_handler
from .supervisor import supervise

# The server's limit for one connection.
SLOTS_MAX = 100
# A message over the server's limit would close the socket for all tasks, where REST refuses only that one.
_FRAME_BYTES_MAX = 256 * 1024
# A message may itself be what closes the socket, such as JSON that is nested too deep. REST then says why.
_DISCONNECTS_MAX = 2
_UPGRADE_POLL_SECONDS = 2
# Well within the shortest `quiet_ms` that a task may have.
RENEW_SECONDS = 3


class Consumer:
    def __init__(
        self,
        api: Api,
        negotiator: Negotiator,
        agent_id: str,
        registration: Registration,
        slots: int,
        chunk_interval: Callable[[], float],
    ) -> None:
        self.api = api
        self.negotiator = negotiator
        self.chunk_interval = chunk_interval
        self.channel = Channel(api, "/socket/agent", f"agent:{agent_id}", {})
        self.attempts: dict[Attempt, asyncio.Task[None]] = {}
        # The newest attempt at each task.
        self._by_task: dict[str, Attempt] = {}
        self._registration = registration
        self._slots = slots
        self._has_records = False

    async def run(self) -> None:
        renewing = asyncio.create_task(self._renew_silent_claims())
        try:
            await self.channel.run(self._on_join, self._on_event)
        finally:
            for task in (renewing, *self.attempts.values()):
                task.cancel()

    async def drain(self) -> None:
        """Takes no more tasks, and returns when it holds none."""
        self._slots = 0
        if not self.attempts and not self.channel.is_ready.is_set():
            return
        await self.channel.push("work.ready", encode({"slots": 0}))
        # An assignment may have been on its way.
        await asyncio.sleep(0.2)
        while self.attempts:
            await asyncio.wait(self.attempts.values())
        await self.channel.push("work.ready", encode({"slots": 0, "holding": []}))

    def needs_slot(self) -> bool:
        return len(self.attempts) >= self._slots

    async def send(self, action: Action, payload: Frame) -> None:
        encoded = encode(payload)
        fits = len(encoded) <= _FRAME_BYTES_MAX
        if not (fits and await self.channel.push(f"task.{action}", encoded, _DISCONNECTS_MAX)):
            path = f"{path_of('tasks', payload['task_id'])}/{action.removeprefix('stream_')}"
            await self.api.request("PUT" if action in ("complete", "fail") else "POST", path, payload)

    async def _on_join(self) -> None:
        await self._await_upgrade()
        held, registration = list(self.attempts), self._registration
        ready = {
            "slots": self._slots,
            "capabilities": [registration.capability],
            "records": {"version": registration.version, "continues": registration.continues},
            "holding": [attempt.claim for attempt in held],
        }
        lost = (await self.channel.push_once("work.ready", encode(ready)))["lost"]
        for attempt in held:
            attempt.outcomes.note_messages()
            attempt.outcomes.refresh_soon()
            attempt.wake(*attempt.inboxes.note_news())
            if attempt.task["id"] in lost:
                attempt.end(is_lost=True)

    async def _await_upgrade(self) -> None:
        """An older node would drop the records without a word, so the worker asks before it takes any task."""
        for asked in itertools.count():
            if self._has_records:
                return
            if asked == 1:
                log.warning(
                    "Waiting until all nodes of Muster are upgraded: this library needs step records."
                )
            await asyncio.sleep(_UPGRADE_POLL_SECONDS if asked else 0)
            try:
                reply = await self.channel.push_once("work.ready", encode({"slots": 0, "records": {}}))
                self._has_records = reply.get("records") is True
            except Unavailable as error:
                if error.code != "upgrade_pending":
                    raise

    def _on_event(self, event: str, payload: Object) -> None:
        match event, payload:
            case "task.assigned", {"task": {"id": task_id}, "attempt": number}:
                self._revoke(task_id, number - 1)
                attempt = self._by_task[task_id] = Attempt(self, cast(Assignment, payload))
                self.attempts[attempt] = asyncio.create_task(self._run_attempt(attempt))
            case "task.revoked", {"task_id": task_id, "attempt": number}:
                self._revoke(task_id, number)
            case "task.answered", {"task_id": task_id, "question": question} if task_id in self._by_task:
                outcomes = self._by_task[task_id].outcomes
                outcomes.answered(question, payload.get("answer"), payload.get("answered_at"))
            case "task.event", {"task_id": task_id, "name": name} if task_id in self._by_task:
                attempt = self._by_task[task_id]
                attempt.wake(*attempt.inboxes.note_news(name))
            case "task.completed" | "task.failed" | "task.cancelled", {
                "task": {"parent_task_id": parent} as child
            } if parent in self._by_task:
                self._by_task[parent].outcomes.child_ended(cast(Child, child))
            case "new_message", {"payload": {"task_id": str(task_id)}} if task_id in self._by_task:
                self._by_task[task_id].outcomes.note_messages()

    def _revoke(self, task_id: str, number: int) -> None:
        if task_id in self._by_task and self._by_task[task_id].number <= number:
            self.attempts.pop(self._by_task.pop(task_id)).cancel()

    async def _run_attempt(self, attempt: Attempt) -> None:
        try:
            if self._slots == 0:
                attempt.end()
            handler, timeout_ms = self._registration.handler, self._registration.timeout_ms
            await supervise(attempt, lambda: call_handler(handler, attempt), timeout_ms)
        except MusterError as error:
            log.error("task %s could not be ended: %s", attempt.task["id"], error)
        finally:
            if self.attempts.pop(attempt, None):
                del self._by_task[attempt.task["id"]]

    async def _renew_silent_claims(self) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            for attempt in self.attempts:
                attempt.report_progress()
            silent = [
                attempt for attempt in self.attempts if attempt.sent_at + RENEW_SECONDS < time.monotonic()
            ]
            await asyncio.gather(*(attempt.send("renew") for attempt in silent), return_exceptions=True)
