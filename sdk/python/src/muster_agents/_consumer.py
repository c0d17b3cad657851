"""Takes the tasks of one capability on one connection, and runs an attempt for each."""

import asyncio
import time
from collections.abc import Callable

from ._api import Api, path_of
from ._attempt import Attempt, log
from ._channel import Channel
from ._errors import MusterError
from ._handler import Handler, call_handler
from ._supervisor import supervise
from ._values import Object, encode

# The server's limit for one connection.
SLOTS_MAX = 100
# A message over the server's limit would close the socket for all tasks, where REST refuses only that one.
_FRAME_BYTES_MAX = 256 * 1024
# Well within the shortest `quiet_ms` that a task may have.
RENEW_SECONDS = 3


class Consumer:
    def __init__(
        self,
        api: Api,
        agent_id: str,
        capability: str,
        handler: Handler,
        slots: int,
        chunk_interval: Callable[[], float],
    ) -> None:
        self.api = api
        self.chunk_interval = chunk_interval
        self.channel = Channel(api, agent_id)
        self.attempts: dict[Attempt, asyncio.Task[None]] = {}
        self._capability = capability
        self._handler = handler
        self._slots = slots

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

    async def send(self, action: str, payload: Object) -> None:
        encoded = encode(payload)
        if len(encoded) <= _FRAME_BYTES_MAX:
            await self.channel.push(f"task.{action}", encoded)
        else:
            path = f"{path_of('tasks', payload['task_id'])}/{action.removeprefix('stream_')}"
            await self.api.request("PUT" if action in ("complete", "fail") else "POST", path, payload)

    async def _on_join(self) -> None:
        held = list(self.attempts)
        ready = {
            "slots": self._slots,
            "capabilities": [self._capability],
            "holding": [attempt.claim for attempt in held],
        }
        lost = (await self.channel.push_once("work.ready", encode(ready)))["lost"]
        for attempt in held:
            attempt.announce("messages")
            if attempt.task["id"] in lost:
                attempt.end(is_lost=True)

    def _on_event(self, event: str, payload: Object) -> None:
        match event, payload:
            case "task.assigned", {"task": {"id": task_id}, "attempt": number}:
                self._revoke(task_id, number - 1)
                attempt = Attempt(self, payload)
                self.attempts[attempt] = asyncio.create_task(self._run_attempt(attempt))
            case "task.revoked", {"task_id": task_id, "attempt": number}:
                self._revoke(task_id, number)
            case "task.answered", {"task_id": task_id, "question": question}:
                self._announce(task_id, f"question:{question}")
            case "task.completed" | "task.failed" | "task.cancelled", {
                "task": {"id": id, "parent_task_id": parent}
            }:
                self._announce(parent, f"child:{id}")
            case "new_message", {"payload": {"task_id": task_id}}:
                self._announce(task_id, "messages")

    def _revoke(self, task_id: str, number: int) -> None:
        for attempt in list(self.attempts):
            if attempt.task["id"] == task_id and attempt.number <= number:
                self.attempts.pop(attempt).cancel()

    def _announce(self, task_id: str, news: str) -> None:
        for attempt in self.attempts:
            if attempt.task["id"] == task_id:
                attempt.announce(news)

    async def _run_attempt(self, attempt: Attempt) -> None:
        try:
            if self._slots == 0:
                attempt.end()
            await supervise(attempt, lambda: call_handler(self._handler, attempt))
        except MusterError as error:
            log.error("task %s could not be ended: %s", attempt.task["id"], error)
        finally:
            self.attempts.pop(attempt, None)

    async def _renew_silent_claims(self) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            silent = [
                attempt for attempt in self.attempts if attempt.sent_at + RENEW_SECONDS < time.monotonic()
            ]
            await asyncio.gather(*(attempt.send("renew") for attempt in silent), return_exceptions=True)
