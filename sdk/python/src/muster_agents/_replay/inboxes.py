"""The events that an attempt has read, and which operation takes which. It does no I/O.

The waiting operations of one name stand in a line, and the nth of them gets the nth event that no record has taken.
An operation whose timeout ended before that event was stored leaves it to the next.
"""

import asyncio
import bisect
from collections import defaultdict
from dataclasses import dataclass, field

from .._shared.documents import TaskEvent
from .._shared.values import ms_of
from .records import Records, is_open
from .scope import Scope


@dataclass
class Inbox:
    """The events of one name."""

    receivers: list[Scope] = field(default_factory=list)
    # The ends of their timeouts.
    timeouts: dict[Scope, int] = field(default_factory=dict)
    # Those that are read and not taken, by their numbers.
    events: list[TaskEvent] = field(default_factory=list)
    # The highest number that was read, and the highest that a record has taken.
    read_to: int = 0
    taken_to: int = 0
    given_back: set[int] = field(default_factory=set)
    # Whether the server had no further event, and has announced none since.
    is_current: bool = False
    reading: asyncio.Lock = field(default_factory=asyncio.Lock)

    def event_for(self, scope: Scope) -> TaskEvent | None:
        """The next event at an operation's place in the line, even if it came too late for that operation."""
        place = 0
        for receiver in self.receivers:
            if place == len(self.events):
                break
            if receiver is scope:
                return self.events[place]
            place += self.is_in_time(self.events[place], receiver)
        return None

    def is_in_time(self, event: TaskEvent, scope: Scope) -> bool:
        return scope not in self.timeouts or ms_of(event["at"]) <= self.timeouts[scope]

    def leave(self, scope: Scope) -> None:
        if scope in self.receivers:
            self.receivers.remove(scope)
        self.timeouts.pop(scope, None)

    def add(self, event: TaskEvent) -> None:
        bisect.insort(self.events, event, key=lambda known: known["number"])


class Inboxes:
    def __init__(self) -> None:
        self.by_name: defaultdict[str, Inbox] = defaultdict(Inbox)
        # The events that operations have taken, and that their callers have not got yet.
        self.held: dict[Scope, TaskEvent] = {}

    def restore(self, records: Records) -> None:
        for record in records.all():
            if "event" in record:
                inbox = self.by_name[record["name"]]
                inbox.taken_to = max(inbox.taken_to, record["event"])

    def known_number(self, name: str) -> int:
        """The server wakes a task at once that is parked for a name with a later event."""
        inbox = self.by_name[name]
        return 0 if inbox.events else max(inbox.read_to, inbox.taken_to)

    def note_news(self, name: str | None = None) -> list[Scope]:
        """An event of this name may have come, or one of any. Returns the operations to wake."""
        inboxes = [inbox for own, inbox in self.by_name.items() if name in (None, own)]
        for inbox in inboxes:
            inbox.is_current = False
        return [scope for inbox in inboxes for scope in inbox.receivers]

    def withdraw(self, scope: Scope, records: Records) -> list[Scope]:
        """Ends an operation's wait, and gives back an event that its caller will not get. Returns those to wake."""
        inbox = self.by_name[scope.operation.label]
        inbox.leave(scope)
        if event := self.held.pop(scope, None):
            self._give_back(scope.key, event, records)
        return inbox.receivers

    def withdraw_inside(self, key: str, records: Records) -> list[Scope]:
        """Gives back the events that a race's losers have taken, unless an operation has followed on them.

        It goes by the records, since a replay may have its winner before a loser runs. Returns the operations to wake.
        """
        woken: list[Scope] = []
        for loser in filter(is_open, records.inside(key)):
            inner = records.inside(loser["key"])
            last_began = max((record.get("began", 0) for record in inner), default=0)
            for record in inner:
                if "event" in record and record["order"] > last_began:
                    self._give_back(record["key"], record["result"], records)
                    woken += self.by_name[record["name"]].receivers
            woken += self.withdraw_inside(loser["key"], records)
        return woken

    def _give_back(self, key: str, event: TaskEvent, records: Records) -> None:
        inbox = self.by_name[event["name"]]
        inbox.add(event)
        # The server leaves out only what is taken, so it may list this event again once that is stored.
        inbox.given_back.add(event["number"])
        if "event" in records.get(key):
            records.put(key, {"status": "withdrawn", "event": None, "result": None, "order": None})
