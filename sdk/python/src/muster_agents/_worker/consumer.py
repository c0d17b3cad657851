"""Receives the tasks of one capability (one kind of task) on one connection, and runs an attempt for each
task.

The consumer sends `work.ready` to tell the server how many tasks it can run at once (its *slots*), and which
tasks it is still running. The server then assigns tasks to it. Each assignment is a *claim*, the exclusive
right to run the task, which the worker must renew while the task runs.

During a shutdown the consumer *drains*: it takes no new tasks, and waits for its attempts to end.
"""

import asyncio
import functools
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import cast

from .._attempt.attempt import Attempt, log
from .._attempt.stopping import UNWIND_SECONDS, StopReason, to_stop_reason
from .._replay.frames import Action, Assignment, Frame
from .._rest.api import Api, path_of
from .._rest.channel import Channel
from .._rest.negotiator import Negotiator
from .._shared.documents import Child
from .._shared.errors import MusterError
from .._shared.values import Object, encode, now_ms, timestamp_ms, without_none
from .handler import Registration, call_handler
from .interrupted_handlers import UnwindingHandlers
from .supervisor import supervise

# The server's limit for one connection.
SLOTS_MAX = 100
# The server's limit on the parked tasks that one connection keeps in memory.
_KEPT_MAX = 5_000
# The largest message that is sent over the WebSocket. Larger messages use REST. An oversized message would
# close the socket for all tasks, while REST rejects only that one request.
_FRAME_BYTES_MAX = 256 * 1024
# If the socket closes this many times while a message is being sent, the message is sent by REST instead. The
# message itself may be the cause, for example if its JSON is nested too deeply. REST then returns a proper
# error.
_DISCONNECTS_MAX = 2
# A claim is renewed after this long without a request. The server drops a claim that stays silent for the
# task's `quiet_ms`. This interval is well below the lowest `quiet_ms` that a task can have.
RENEW_SECONDS = 3
# How long a draining worker waits for the server to confirm that the worker has no tasks left.
_LEAVE_CONFIRM_SECONDS = 1
# Returns the tasks of a closed connection to the queue without using a try, except those that the request lists.
RELEASE_UNBEGUN_PATH = "/api/v1/unbegun-work"


@dataclass(frozen=True)
class WorkerContext:
    """The state that all consumers of a worker share."""

    api: Api
    negotiator: Negotiator
    agent_id: str
    name: str
    chunk_interval: Callable[[], float]
    unwinding: UnwindingHandlers
    # Several processes can have the same name, so the console tells them apart by this id.
    process_id: str = field(default_factory=lambda: str(uuid.uuid4()))
    # The newest attempt at each task. The server gives a kept task back to any consumer of the process.
    attempt_by_task_id: dict[str, Attempt] = field(default_factory=dict)


def _consumer_of(attempt: Attempt) -> "Consumer":
    return cast(Consumer, attempt.transport)


class Consumer:
    def __init__(self, worker: WorkerContext, registration: Registration, slots: int) -> None:
        self.api = worker.api
        self.negotiator = worker.negotiator
        self.chunk_interval = worker.chunk_interval
        # A worker receives offers only as tasks, and never responds to `negotiation_started`.
        join_parameters = {"worker_capabilities": [registration.capability], "ignores_offers": True}
        self.channel = Channel(worker.api, "/socket/agent", f"agent:{worker.agent_id}", join_parameters)
        self.attempts: dict[Attempt, asyncio.Task[None]] = {}
        # The attempts whose tasks are parked, and stay in memory. They have no claim and no slot.
        self._kept: dict[Attempt, asyncio.Task[None]] = {}
        self.clock_lead_ms = 0
        self._attempt_by_task_id = worker.attempt_by_task_id
        self.registration = registration
        self._worker = worker
        self._slots = slots
        # The attempts that occupy a slot. An interrupted attempt keeps its slot until its handler has exited.
        self._admitted: set[Attempt] = set()
        # The server's name for the latest connection.
        self.connection: str | None = None
        self._releasing: set[asyncio.Task[None]] = set()

    async def run(self) -> None:
        renewing = asyncio.create_task(self._renew_silent_claims())
        try:
            await self.channel.run(self._on_join, self._on_event)
        finally:
            for task in (renewing, *self._releasing, *self.attempts.values(), *self._kept.values()):
                task.cancel()

    async def drain(self) -> None:
        """Stops claiming tasks, and returns when no attempt is left."""
        self._slots = 0
        for attempt in list(self._kept):
            self._revoke(attempt.task["id"], attempt.number, "shutdown")
        for attempt in self.attempts:
            attempt.stop.is_draining = True
        self._worker.unwinding.changed.notify()
        if not self.attempts and not self.channel.is_ready.is_set():
            return

        leaving = asyncio.create_task(self._leave())
        try:
            while not leaving.done():
                await self._until_idle()
                await asyncio.wait([leaving], timeout=_LEAVE_CONFIRM_SECONDS)
                if not self.attempts:
                    return
        finally:
            leaving.cancel()

    async def _leave(self) -> None:
        ready = {"slots": 0, "name": self._worker.name}
        await self.channel.push("work.ready", encode(ready))
        # Wait briefly, because the server may have assigned a task just before it learned that the worker is
        # leaving.
        await asyncio.sleep(0.2)
        await self._until_idle()
        await self.channel.push("work.ready", encode({**ready, "holding": []}))

    async def _until_idle(self) -> None:
        while self.attempts:
            await asyncio.wait(self.attempts.values())

    def release_request(self, connection: str) -> Object:
        """Returns the request that gives up a closed connection's tasks whose handlers have not begun.

        An assignment may have been lost with the connection, so the request names the tasks to keep. Any thread
        may call this.
        """
        begun = [attempt.claim for attempt in list(self.attempts) if attempt.stop.has_started]
        return {"connection": connection, "holding": begun}

    async def release_if_disconnected(self) -> None:
        if self.connection and not self.channel.is_usable:
            await self._release(self.release_request(self.connection))

    async def _release(self, request: Object) -> None:
        with suppress(MusterError):
            await self.api.request("POST", RELEASE_UNBEGUN_PATH, request)

    def needs_slot(self) -> bool:
        return len(self.attempts) >= self._slots

    def can_keep(self) -> bool:
        return len(self._kept) + len(self.attempts) <= _KEPT_MAX

    async def keep(self, attempt: Attempt) -> None:
        if attempt.has_ended:
            return
        self._admitted.discard(attempt)
        self._worker.unwinding.changed.notify()
        # The next claim can arrive before the server's reply to the release.
        if attempt.keeping.needs_claim:
            if self._slots == 0:
                return attempt.end("shutdown", is_lost=True)
            self._kept[attempt] = self.attempts.pop(attempt)
            await attempt.changed.until(lambda: attempt.has_ended or not attempt.keeping.needs_claim)
        await _consumer_of(attempt)._admit(attempt)

    async def send(self, action: Action, payload: Frame) -> None:
        encoded = encode(payload)
        fits = len(encoded) <= _FRAME_BYTES_MAX
        if not (fits and await self.channel.push(f"task.{action}", encoded, _DISCONNECTS_MAX)):
            path = f"{path_of('tasks', payload['task_id'])}/{action.removeprefix('stream_')}"
            await self.api.request("PUT" if action in ("complete", "fail") else "POST", path, payload)

    async def _on_join(self) -> None:
        claimed = list(self.attempts)
        registration = self.registration
        ready = {
            "slots": self._slots,
            "process_id": self._worker.process_id,
            "capabilities": [registration.capability],
            "records": {
                "version": registration.version,
                "continues": registration.continues,
                "reports_stops": True,
                **without_none(strict=registration.is_strict or None),
            },
            "holding": [{**attempt.claim, "seen": attempt.seen} for attempt in claimed],
            "keeping": [attempt.task["id"] for attempt in self._kept],
            **without_none(name=self._worker.name, sticky_ms=registration.sticky_ms if self._slots else None),
        }
        sent_ms = now_ms()
        reply = await self.channel.push_once("work.ready", encode(ready))
        self.clock_lead_ms = max(0, sent_ms - timestamp_ms(reply["now"]))
        if self.connection:
            request = {"connection": self.connection, "holding": [attempt.claim for attempt in self.attempts]}
            releasing = asyncio.create_task(self._release(request))
            self._releasing.add(releasing)
            releasing.add_done_callback(self._releasing.discard)
        self.connection = reply["connection"]

        for attempt in list(self._kept):
            if attempt.task["id"] in reply["dropped"]:
                self._revoke(attempt.task["id"], attempt.number, "lost")

        # Notifications may have been lost during the disconnect, so each attempt checks again for messages,
        # answers, child results and events.
        for attempt in claimed:
            attempt.outcomes.on_message_notification()
            attempt.outcomes.refresh_soon()
            attempt.wake(*attempt.event_queues.mark_stale())
            if (id := attempt.task["id"]) in reply["lost"]:
                self._revoke(id, attempt.number, to_stop_reason(reply.get("reasons", {}).get(id)))

    def _on_event(self, event: str, payload: Object) -> None:
        match event, payload:
            case "task.assigned", _:
                self._take_claim(cast(Assignment, payload))
            case "task.revoked", {"task_id": task_id, "attempt": number}:
                self._revoke(task_id, number, to_stop_reason(payload.get("reason")))
            case "work.verify", _:
                for attempt in self.attempts:
                    attempt.spawn(attempt.testify())
            case "task.answered", {"task_id": task_id, "question": question} if (
                task_id in self._attempt_by_task_id
            ):
                outcomes = self._attempt_by_task_id[task_id].outcomes
                outcomes.answered(question, payload.get("answer"), payload["answered_at"])
            case "task.event", {"task_id": task_id, "name": name} if task_id in self._attempt_by_task_id:
                attempt = self._attempt_by_task_id[task_id]
                attempt.wake(*attempt.event_queues.mark_stale(name))
            case "task.completed" | "task.failed" | "task.cancelled", {
                "task": {"parent_task_id": parent} as child
            } if parent in self._attempt_by_task_id:
                self._attempt_by_task_id[parent].outcomes.child_ended(cast(Child, child))
            case "new_message", {"payload": {"task_id": str(task_id)}} if task_id in self._attempt_by_task_id:
                self._attempt_by_task_id[task_id].outcomes.on_message_notification()

    def _take_claim(self, claim: Assignment) -> None:
        task_id = claim["task"]["id"]
        attempt = self._attempt_by_task_id.get(task_id)
        if attempt and attempt.keeping.needs_claim and claim.get("is_kept") and not attempt.has_ended:
            keeper = _consumer_of(attempt)
            keeper._admitted.discard(attempt)
            runs = keeper._kept if attempt in keeper._kept else keeper.attempts
            self.attempts[attempt] = runs.pop(attempt)
            attempt.transport = self
            return attempt.keeping.take_claim(claim)

        self._revoke(task_id, claim["attempt"] - 1, "lost")
        attempt = Attempt(self, claim)
        self._attempt_by_task_id[task_id] = attempt
        self.attempts[attempt] = asyncio.create_task(self._run_attempt(attempt))

    def _revoke(self, task_id: str, number: int, reason: StopReason) -> None:
        if (attempt := self._attempt_by_task_id.get(task_id)) and attempt.number <= number:
            attempt.end(reason, is_lost=True)
            consumer = _consumer_of(attempt)
            (consumer.attempts.get(attempt) or consumer._kept[attempt]).cancel()
            consumer._forget(attempt)

    def _forget(self, attempt: Attempt) -> None:
        if self.attempts.pop(attempt, None) or self._kept.pop(attempt, None):
            del self._attempt_by_task_id[attempt.task["id"]]
            self._worker.unwinding.track(attempt, lambda: self._admitted.discard(attempt))

    async def _run_attempt(self, attempt: Attempt) -> None:
        registration = self.registration
        try:
            await self._admit(attempt)
            handler = functools.partial(call_handler, registration, attempt)
            await supervise(attempt, handler, registration.timeout_ms, lambda: self._begin(attempt))
        except MusterError as error:
            log.error(
                "task %s: cannot tell the server that the attempt has ended: %s", attempt.task["id"], error
            )
        finally:
            _consumer_of(attempt)._forget(attempt)

    async def _admit(self, attempt: Attempt) -> None:
        """Waits for a free slot.

        The wait is needed because the server may assign a new task as soon as a claim ends. At that point,
        the previous handler may still be exiting.
        """
        unwinding = self._worker.unwinding

        def may_start() -> bool:
            # The server may assign the next task before this worker learns that the previous task has ended.
            # So an attempt counts as busy only if it is still running, or if its handler was interrupted and
            # is still exiting.
            busy_count = sum(not other.has_ended or other.stop.was_interrupted for other in self._admitted)
            has_slot = len(self._admitted) < self._slots or busy_count < self._slots
            return self._slots == 0 or (has_slot and not unwinding.blocks(attempt))

        # An assignment that was read after a disconnect may be stale. Wait for the channel to rejoin, because
        # the server then reports which tasks this worker has lost.
        await self.channel.until_usable()
        await unwinding.changed.until(may_start, UNWIND_SECONDS)
        self._admitted.add(attempt)
        if self._slots == 0:
            attempt.end("shutdown")

    async def _begin(self, attempt: Attempt) -> None:
        """Waits until the handler may begin.

        The watchdog thread first disconnects, and then gives up every task whose handler has not begun. This
        method sets the flag first and then checks the connection, so one thread always sees what the other did.
        """
        attempt.stop.has_started = True
        while not self.channel.is_usable:
            attempt.stop.has_started = False
            await self.channel.until_usable()
            attempt.stop.has_started = True

    async def _renew_silent_claims(self) -> None:
        while True:
            await asyncio.sleep(RENEW_SECONDS)
            for attempt in self.attempts:
                attempt.report_progress()
                if self.registration.timeout_ms is None:
                    attempt.warn_if_hung()
            silent = [
                attempt
                for attempt in self.attempts
                if attempt.sent_at + RENEW_SECONDS < time.monotonic() and not attempt.keeping.is_frozen
            ]
            await asyncio.gather(*(attempt.send("renew") for attempt in silent), return_exceptions=True)
