"""Creates child tasks in batches, without exceeding the server's limit on a task's unfinished children.

The server may refuse to create a child, for example because a spending limit (a budget) is used up. The
server then returns a `Refusal` with the reason.

This module also detects children that cannot start because their waiting parent occupies the worker. The
parent can then be *parked*: it leaves the worker, and is replayed later.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from .._replay.call_records import note_no_child, note_request
from .._rest.api import path_of
from .._rest.targets import agent_id
from .._shared.documents import Child, ChildRequest, CreatedChild, Refusal, TaskRequest
from .._shared.encoding import checked_depth
from .._shared.errors import Fatal, MusterError, NoDeal, NotFound, error_class, library_fatal
from .._shared.values import copy_json, encode

if TYPE_CHECKING:
    from .attempt import Attempt

_BATCH_MAX = 100
# No more children are added to a batch once the batch has exceeded this size.
_BATCH_BYTES = 128 * 1024
# A call may be abandoned after its child task was created, but before the child was recorded. The library
# then cancels the child with this reason. If the call is repeated later, the server returns the same
# cancelled child. The library recognises this reason, and creates a new child instead.
_ABANDONED_REASON = "its call was abandoned"
# How often a task that waits for its children asks the server whether they are able to start. Most waiting
# tasks never ask, because they are parked before the first interval has passed.
_WATCH_SECONDS = 2.5
# In a replay, the first check for blocked children comes after this shorter delay. A parent that polls in a
# loop is replayed often. With the normal delay, it would keep occupying the worker that its children need.
_FIRST_WATCH_SECONDS = 0.1
# A parent that can be parked leaves its slot at once. One that stays for this long may be waiting for ever.
_BLOCKED_MS_MAX = 300_000
# A child may cost more than the budget allows. If its parent cannot be parked to wait for the budget, the
# parent requests the child again at this interval.
_BUDGET_POLL_SECONDS = 5
_STATUSES = {"not_found": 404, "forbidden": 403}


def has_ended(child: Child) -> bool:
    return child["status"] not in ("pending", "in_progress")


def _ends_deal(refusal: Refusal) -> bool:
    """Returns whether a refusal says that a deal has ended, or that its seller is gone."""
    code = refusal["reason"]
    if code in ("not_found", "forbidden"):
        # Erasing a seller also deletes its agreements.
        return refusal.get("field") in ("provider_agent_id", "agreement_id")
    return code in ("agreement_expired", "agreement_withdrawn", "agent_unavailable", "capability_mismatch")


def refusal_error(refusal: Refusal, task: TaskRequest | None = None) -> MusterError | NoDeal:
    code = refusal["reason"]
    if task and task.get("agreement_id") and _ends_deal(refusal):
        return NoDeal(refusal.get("message", code))
    return error_class(_STATUSES.get(code, 400), code)(refusal.get("message", code), code, refusal)


def budget_wait_ms(attempt: "Attempt", refusal: Refusal) -> int:
    """Returns how long to wait before requesting a rejected child again, or 0 if the server gave no wait
    time.

    If a budget (a spending limit) is spent and does not allow waiting, this function fails the whole task.
    The handler must not get a chance to catch the error, because the budget may be refunded later. A replay
    would then not get the error, and would take a different path than the first run.
    """
    if refusal.get("reason") == "budget_spent" and "wait_ms" not in refusal:
        attempt.fail_with(refusal_error(refusal))
    return refusal.get("wait_ms", 0)


async def request_children(attempt: "Attempt", requests: list[ChildRequest]) -> list[CreatedChild]:
    """Creates the children and returns one result for each.

    A request may name its agent by a decentralized identifier (DID). If the DID is unknown, only that request
    fails.
    """
    agent_ids: dict[str, str] = {}
    refusals: dict[int, CreatedChild] = {}
    valid_requests: list[ChildRequest] = []

    for index, request in enumerate(requests):
        task = request["task"].copy()
        try:
            if isinstance(name := task.get("provider_agent_id"), str):
                agent_ids[name] = agent_ids.get(name) or await agent_id(attempt.api, name)
                task["provider_agent_id"] = agent_ids[name]
            valid_requests.append({**request, "task": task})
        except NotFound as error:
            refusals[index] = {"refusal": {"reason": error.code, "message": str(error)}}

    path = f"{path_of('tasks', attempt.task['id'])}/children"
    responses = (
        list(await attempt.api.request("POST", path, {"children": valid_requests})) if valid_requests else []
    )
    # Remember the last child, so that the server can check that it still exists after a database failover.
    for response in responses:
        if child := response.get("child"):
            attempt.seen["child_id"] = child["id"]

    for index, refusal in refusals.items():
        responses.insert(index, refusal)
    return responses


@dataclass
class PendingChild:
    request: ChildRequest
    record_key: str
    # Writes the call's record with the status "running".
    write_running: Callable[[], object]
    on_result: Callable[[Child | Exception], None]
    # Whether the child is still needed.
    is_needed: Callable[[], bool]

    def validate(self) -> None:
        """Checks the request before it joins a batch, where an error could not be traced to this call."""
        try:
            self.request = copy_json(self.request)
        except (TypeError, ValueError, RecursionError) as error:
            raise library_fatal(f"a child's options must be JSON: {error}") from None
        checked_depth("a child's input and options", self.request["task"])


class ChildCreator:
    def __init__(self, attempt: "Attempt") -> None:
        # Whether a request is in flight, or about to be.
        self.is_sending = False
        # How long the task may be parked while children wait for the budget, or 0. The server may wake it sooner.
        self.budget_wait_ms = 0
        self._over_budget: list[PendingChild] = []
        self._attempt = attempt
        self._queue: deque[PendingChild] = deque()
        # How many more children the server accepts. The number is unknown until the server rejects one.
        self._capacity = math.inf
        self._ended_count = 0
        self._is_watching = False
        # The children that could not start at the last check, but might start if this task were parked.
        self._blocked_ids: set[str] = set()

    @property
    def are_blocked(self) -> bool:
        """Whether this task is waiting for a child that may be unable to start until this task leaves the
        worker.
        """
        return bool(self._blocked_ids) and any(
            not self._blocked_ids.isdisjoint(wait.children) for wait in self._attempt.replay.waits
        )

    @property
    def is_at_capacity(self) -> bool:
        """Whether a child waits to be created because the task has too many open children."""
        return any(pending.is_needed() for pending in self._queue)

    def watch(self) -> None:
        """Starts to poll the server in the background, which keeps `are_blocked` up to date."""
        if not self._is_watching and not self._attempt.is_check:
            self._is_watching = True
            self._attempt.spawn(self._watch())

    def create(self, pending: PendingChild) -> None:
        try:
            pending.validate()
        except Fatal as error:
            pending.on_result(error)
            return

        self._queue.append(pending)
        self._start_sending()

    def on_child_ended(self) -> None:
        self._ended_count += 1
        self._capacity += 1
        self._start_sending()

    def ask_again(self) -> None:
        """Forgets what the server has said about blocked children and about the limit on open children."""
        self._blocked_ids = set()
        self._capacity = math.inf
        self._start_sending()

    async def _watch(self) -> None:
        attempt = self._attempt
        replay = self._attempt.replay
        await asyncio.sleep(_FIRST_WATCH_SECONDS)
        soon = replay.now() + _WATCH_SECONDS * 1000
        is_polling = any(wait.until is not None and wait.until < soon for wait in replay.waits)
        if attempt.number == 1 or not (is_polling or replay.listening):
            await asyncio.sleep(_WATCH_SECONDS)

        last_unblocked_ms = replay.now()
        while True:
            await attempt.keeping.until_thawed()
            if not self.are_blocked:
                last_unblocked_ms = replay.now()
            elif replay.now() > last_unblocked_ms + _BLOCKED_MS_MAX:
                attempt.warn("child_blocked")

            if any(wait.children for wait in replay.waits):
                await self._check_blocked_children()
            await asyncio.sleep(_WATCH_SECONDS)

    async def _check_blocked_children(self) -> None:
        attempt = self._attempt
        try:
            queued = await attempt.api.request(
                "GET", f"{path_of('tasks', attempt.task['id'])}/children/queued"
            )
        except MusterError:
            return

        # Find the children that parking this task could help. The children in `for_rule` are waiting for a
        # concurrency limit, and always count. The children in `for_worker` are waiting for a free worker.
        # They count only if this worker is full, because otherwise this task is not in their way.
        self._blocked_ids = {
            *queued["for_rule"],
            *(queued["for_worker"] if attempt.transport.needs_slot() else ()),
        }
        if self.are_blocked:
            attempt.changed.notify()

    def _wait_for_budget(self, pending: PendingChild, ms: int) -> None:
        if not self._over_budget:
            self._attempt.spawn(self._retry_over_budget())
        self._over_budget.append(pending)
        self.budget_wait_ms = min(ms, self.budget_wait_ms or ms)

    async def _retry_over_budget(self) -> None:
        await asyncio.sleep(_BUDGET_POLL_SECONDS)
        self._queue.extendleft(reversed(self._over_budget))
        self._over_budget = []
        self.budget_wait_ms = 0
        self._start_sending()

    def _start_sending(self) -> None:
        if not self.is_sending and self._queue and self._capacity > 0:
            self.is_sending = True
            # Tell the supervisor, so that it does not park the task and drop this request.
            self._attempt.changed.notify()
            self._attempt.spawn(self._send_all())

    async def _send_all(self) -> None:
        # Yielding once lets all calls that begin together join the first batch.
        await asyncio.sleep(0)
        await self._attempt.keeping.until_thawed()
        while not self._attempt.has_ended and (batch := self._take_batch()):
            batch = await self._store_records(batch)
            try:
                await self._send(batch)
            except Exception as error:
                for pending in batch:
                    pending.on_result(error)
        self.is_sending = False
        self._attempt.changed.notify()

    def _take_batch(self) -> list[PendingChild]:
        batch: list[PendingChild] = []
        size = 0
        while self._queue and len(batch) < min(_BATCH_MAX, self._capacity) and size < _BATCH_BYTES:
            pending = self._queue.popleft()
            if pending.is_needed():
                batch.append(pending)
                size += len(encode(pending.request))
        return batch

    async def _store_records(self, batch: list[PendingChild]) -> list[PendingChild]:
        """Returns the children that are still needed once the server has their calls' records."""
        attempt = self._attempt
        for pending in batch:
            note_request(attempt.replay.records, pending.record_key, pending.write_running)
        await attempt.store_records()
        if attempt.has_ended:
            return []

        for pending in batch:
            if not pending.is_needed():
                note_no_child(attempt.replay.records, pending.record_key)
        return [pending for pending in batch if pending.is_needed()]

    async def _send(self, batch: list[PendingChild]) -> None:
        attempt = self._attempt
        ends_before = self._ended_count
        self._capacity -= len(batch)
        responses = await request_children(attempt, [pending.request for pending in batch])
        deferred: list[PendingChild] = []

        for pending, response in zip(batch, responses, strict=True):
            child = response.get("child")
            refusal = response.get("refusal") or {}
            if refusal.get("setting") == "limits.open_children_max" and refusal.get("limit") != 0:
                deferred.append(pending)
            elif not child:
                self._capacity += 1
                if pending.is_needed() and (ms := budget_wait_ms(attempt, refusal)):
                    self._wait_for_budget(pending, ms)
                else:
                    note_no_child(attempt.replay.records, pending.record_key)
                    pending.on_result(refusal_error(refusal, pending.request["task"]))
            elif child["status"] == "cancelled" and child["error"].get("message") == _ABANDONED_REASON:
                # The idempotency key belongs to a cancelled child. Append "+" to get a new key, and try
                # again.
                self._capacity += 1
                pending.request["task"]["key"] += "+"
                self._queue.appendleft(pending)
            elif pending.is_needed() or attempt.has_ended:
                pending.on_result(child)
                if has_ended(child):
                    attempt.outcomes.child_ended(child)
            else:
                # No record names the child, so the server does not know that it should cancel the child.
                note_no_child(attempt.replay.records, pending.record_key)
                with suppress(MusterError):
                    await attempt.api.request(
                        "POST", f"{path_of('tasks', child['id'])}/cancel", {"reason": _ABANDONED_REASON}
                    )

        if deferred:
            self._queue.extendleft(reversed(deferred))
            # The server's limit on open children was reached. Each child that has ended since the batch was
            # sent makes room for one more.
            self._capacity = self._ended_count - ends_before
