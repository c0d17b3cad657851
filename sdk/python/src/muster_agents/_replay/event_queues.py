"""Decides which `task.receive` call gets which event. This module does no I/O.

An event is a named message, such as a webhook, that is sent to a task. Several calls, the *receivers*, may
wait for the same name at once. They form a queue: the first receiver gets the oldest unconsumed event, the
second receiver gets the next event, and so on.

If an event was stored after a receiver's timeout ended, the event goes to the next receiver instead.
"""

import asyncio
import bisect
from collections import defaultdict
from dataclasses import dataclass, field

from .._shared.documents import TaskEvent
from .._shared.values import timestamp_ms
from .records import Records, is_finished
from .scope import Scope


@dataclass
class EventQueue:
    """The events with one name, and the operations that wait for them."""

    receivers: list[Scope] = field(default_factory=list)
    # The time at which each receiver's timeout ends.
    timeouts: dict[Scope, int] = field(default_factory=dict)
    # The events that have been read but not consumed, sorted by number.
    events: list[TaskEvent] = field(default_factory=list)
    # The highest event number that has been read, and the highest that a record has consumed.
    last_read_number: int = 0
    last_consumed_number: int = 0
    # The numbers of the events that were consumed and then returned to `events`, for example by a branch that
    # lost a race.
    put_back_numbers: set[int] = field(default_factory=set)
    # Whether the last read returned all events, and the server has not announced a new one since.
    is_current: bool = False
    read_lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def event_for(self, scope: Scope) -> TaskEvent | None:
        """Returns the event that a waiting operation is in line to receive, or None.

        The event is returned even if it arrived after that operation's timeout.
        """
        index = 0
        for receiver in self.receivers:
            if index == len(self.events):
                break
            if receiver is scope:
                return self.events[index]
            if self.is_in_time(self.events[index], receiver):
                index += 1
        return None

    def is_in_time(self, event: TaskEvent, scope: Scope) -> bool:
        return scope not in self.timeouts or timestamp_ms(event["at"]) <= self.timeouts[scope]

    def leave(self, scope: Scope) -> None:
        if scope in self.receivers:
            self.receivers.remove(scope)
        self.timeouts.pop(scope, None)

    def add(self, event: TaskEvent) -> None:
        bisect.insort(self.events, event, key=lambda known: known["number"])


class EventQueues:
    def __init__(self) -> None:
        self.by_name: defaultdict[str, EventQueue] = defaultdict(EventQueue)
        # The events that operations have consumed but not yet returned to their callers.
        self.undelivered: dict[Scope, TaskEvent] = {}

    def restore(self, records: Records) -> None:
        for record in records.all():
            if "event" in record:
                queue = self.by_name[record["name"]]
                queue.last_consumed_number = max(queue.last_consumed_number, record["event"])

    def known_number(self, name: str) -> int:
        """Returns the highest event number that this attempt has dealt with, or 0 if unconsumed events
        remain.

        The worker sends this number to the server when the task leaves the worker to wait (is parked). If the
        server has an event with a higher number, the server wakes the task at once.
        """
        queue = self.by_name[name]
        return 0 if queue.events else max(queue.last_read_number, queue.last_consumed_number)

    def mark_stale(self, name: str | None = None) -> list[Scope]:
        """Notes that the server may have a new event with this name, and returns the operations to wake.

        If `name` is None, this applies to all event names.
        """
        queues = [queue for queue_name, queue in self.by_name.items() if name in (None, queue_name)]
        for queue in queues:
            queue.is_current = False
        return [scope for queue in queues for scope in queue.receivers]

    def withdraw(self, scope: Scope, records: Records) -> list[Scope]:
        """Ends an operation's wait, and returns the operations to wake.

        If the operation has taken an event but not yet passed it to its caller, the event goes back into the
        queue.
        """
        queue = self.by_name[scope.operation.label]
        queue.leave(scope)
        if event := self.undelivered.pop(scope, None):
            self._put_back(scope.key, event, records)
        return queue.receivers

    def withdraw_inside(self, key: str, records: Records) -> list[Scope]:
        """Puts back the events that a race's losing branches consumed, and returns the operations to wake.

        This function reads the records and not the running scopes, because a replay may know the winner
        before any losing branch runs.
        """
        woken: list[Scope] = []
        unvisited = [branch for branch in records.children_of(key) if not is_finished(branch)]
        while unvisited:
            record = unvisited.pop()
            unvisited += records.children_of(record["key"])
            if "event" in record:
                self._put_back(record["key"], record["result"], records)
                woken += self.by_name[record["name"]].receivers
        return woken

    def _put_back(self, key: str, event: TaskEvent, records: Records) -> None:
        queue = self.by_name[event["name"]]
        queue.add(event)
        # Once the record below is stored, the server lists this event as unconsumed again. Remember the
        # event's number, so that the next read does not add the event a second time.
        queue.put_back_numbers.add(event["number"])
        if "event" in records.get(key):
            records.put(key, {"status": "withdrawn", "event": None, "result": None, "order": None})
