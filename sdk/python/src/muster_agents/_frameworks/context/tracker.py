"""Attributes the edits of contexts to the calls that made them, and restores the changes of recorded calls.

A *call* is one run of a tool, a hook or a graph node. The calls of an attempt share one tracker, because several
agents may share a context. This module does no I/O.
"""

import itertools
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypedDict

from ..._old_records import contexts as old_records
from ..._shared.errors import Fatal, ReplayDiverged
from .changes import Change, Roots, Route, decode, describe, encode, outline, routes_from
from .members import COLLECTIONS, CONTENT, MISSING, Members, children_in, is_resource, write_member
from .reach import Reach
from .slots import Slot
from .snapshot import Edit, Snapshot

# The most losses that one call lists. One is enough to stop a replay.
_LOSSES_MAX = 20

_NOT_DATA = "Muster stores only the plain data in the context"
_UNSTORABLE = "the new value is not plain data"
_UNCERTAIN_AUTHOR = "a tool that is not a step may have changed it at the same time"
_NO_SUCH_OBJECT = "the replay has no such object"

# The `id()` of an object, and the key of one of its members.
_Address = tuple[int, Any]


class RecordedChanges(TypedDict):
    # A higher rank means a later state. A change includes the earlier changes of parallel calls to that value.
    rank: list[int]
    changes: list[Change]


class _Loss(NamedTuple):
    route: Route
    slot: Slot
    reason: str


@dataclass(eq=False)
class Call:
    # Identifies the call in every attempt.
    key: str
    # Names the call in messages, as in "the tool 'search'".
    subject: str
    roots: Roots
    parent: "Call | None" = None
    # Whether the call is a step. If it is not, a replay runs it again, so its changes must not be restored.
    is_recorded: bool = True
    # Whether the call's code may run at any time, because it is in a thread or in another asyncio task.
    is_unobserved: bool = True
    # The values that the call has changed, directly or through the calls inside it. The dict is an ordered set.
    addresses: dict[_Address, None] = field(default_factory=dict)

    @property
    def lineage(self) -> "list[Call]":
        return [self, *self.parent.lineage] if self.parent else [self]


class Tracker:
    def __init__(self, reach: Reach) -> None:
        self._reach = reach
        self._inspector = reach.inspector
        self._sequence = itertools.count()
        self._running: list[Call] = []
        self._start_afresh()
        # For each value that this attempt has changed or restored, its owner and the rank of its state.
        self._ranks: dict[_Address, tuple[Any, list[int]]] = {}
        # For each restored value, the calls whose edits it may already include.
        self._included_calls: dict[_Address, set[str]] = {}

    def _start_afresh(self) -> None:
        self._snapshot = Snapshot(self._inspector.members, self._inspector.is_variable_compared)
        self._slots: dict[_Address, Slot] = {}

    def tracks(self, roots: Roots) -> bool:
        return any(self._inspector.members(value) is not None for value in roots.by_name().values())

    # Recording

    def begin(self, call: Call, active: Call | None = None) -> None:
        self._look(active)
        self._snapshot.add(call.roots.contexts.values(), is_context=True)
        for value in call.roots.captured.values():
            self._snapshot.add([value], is_context=False)
        self._running.append(call)

    def look_if_parallel(self, active: Call | None) -> None:
        """Looks for edits if they could otherwise be attributed to the wrong call."""
        if len(self._innermost_calls()) > 1:
            self._look(active, is_quick=True)

    def end(self, call: Call, last_order: int, has_failed: bool) -> RecordedChanges | None:
        """Returns the call's changes. `last_order` is the `order` of the task's latest record."""
        self._look(None)
        self._running.remove(call)
        try:
            rank = [last_order, next(self._sequence)]
            changes = self._settle(call, rank, has_failed) if call.is_recorded else []
            return {"rank": rank, "changes": changes} if changes else None
        finally:
            if not self._running:
                self._start_afresh()

    def _look(self, active: Call | None, is_quick: bool = False) -> None:
        """Attributes the edits since the last look. `active` is the call whose coroutine has run since then."""
        innermost = self._innermost_calls()
        known_authors = [call for call in innermost if call is active or call.is_unobserved]
        for edit in self._snapshot.take_edits(is_quick):
            authors = known_authors if known_authors and not edit.is_late else innermost
            slot = self._slot_for(edit, authors)
            slot.add(edit, {author.key for author in authors})
            slot.has_unrecorded_author |= not all(author.is_recorded for author in authors)

    def _innermost_calls(self) -> list[Call]:
        parents = {call.parent for call in self._running}
        return [call for call in self._running if call not in parents]

    def _slot_for(self, edit: Edit, authors: Iterable[Call]) -> Slot:
        address = (id(edit.owner), edit.key)
        for author in authors:
            for call in author.lineage:
                call.addresses[address] = None
        if address not in self._slots:
            self._slots[address] = Slot(edit.owner, edit.key, edit.before, edit.before, edit.before)
        return self._slots[address]

    def _settle(self, call: Call, rank: list[int], has_failed: bool) -> list[Change]:
        slots_by_owner: dict[int, list[Slot]] = {}
        repeated: set[_Address] = set()
        for address in call.addresses:
            if not (slot := self._slots.get(address)):
                continue
            is_author = call.key in slot.authors() | slot.included_calls
            if is_author and call.key in self._included_calls.get(address, ()) and not slot.is_repeatable():
                repeated.add(address)
            slot.settle({outer.key for outer in call.lineage})
            # A failed call may run again in the task's next try.
            if not has_failed:
                slot.included_calls.discard(call.key)
            self._ranks[address] = (slot.owner, rank)
            slots_by_owner.setdefault(id(slot.owner), []).append(slot)
        if not slots_by_owner:
            return []

        changes: list[Change] = []
        stored: set[_Address] = set()
        lost: list[_Loss] = []
        for route in self._routes_of(call):
            slots = slots_by_owner.get(id(route.values[-1]), [])
            for slot in slots:
                address = (id(slot.owner), slot.key)
                target = route.to(slot.key, None, self._inspector)
                if address in repeated:
                    raise _repeated_change(call, target.label)
                if not target.is_data and _is_connecting(slot, slots):
                    continue

                change = self._stored_change(slot, route, target)
                if isinstance(change, str):
                    lost.append(_Loss(route, slot, change))
                else:
                    changes.append(change)
                    stored.add(address)

        # The handler usually has its context in a variable too.
        lost = [loss for loss in lost if (id(loss.slot.owner), loss.slot.key) not in stored]
        return changes + self._recorded_losses(call, lost)

    def _routes_of(self, call: Call) -> Iterable[Route]:
        for name, value in call.roots.by_name().items():
            root = Route((name,), (value,), is_data=name in call.roots.contexts)
            yield from routes_from(root, self._inspector, self._settled_members)

    def _settled_members(self, owner: Any) -> Members | None:
        """Returns an object's members as a replay would have them, without the edits of running calls."""
        if (members := self._snapshot.members_of(owner)) is None:
            return None
        slots = ((key, self._slots.get((id(owner), key))) for key in members)
        return members | {key: slot.settled for key, slot in slots if slot}

    def _stored_change(self, slot: Slot, route: Route, target: Route) -> Change | str:
        """Returns the reason if the change cannot be stored."""
        if not target.is_data:
            return _NOT_DATA
        if slot.has_unrecorded_author:
            return _UNCERTAIN_AUTHOR
        try:
            change = describe(slot, route, self._inspector)
        except Fatal:
            return _UNSTORABLE
        if slot.included_calls:
            change["includes"] = sorted(slot.included_calls)
        return {**change, "label": target.label}

    def _recorded_losses(self, call: Call, lost: list[_Loss]) -> list[Change]:
        # A replay does not lack a change to an object that outlives the attempt.
        outliving = {
            id(slot.owner) for route, slot, _ in lost if self._outlives(call, route.path[0], route.values)
        }
        losses: dict[str, Change] = {}
        for route, slot, reason in lost:
            label = route.to(slot.key, None, self._inspector).label
            if id(slot.owner) not in outliving and len(losses) < _LOSSES_MAX:
                path = itertools.takewhile(lambda key: type(key) in (str, int), route.path)
                losses[label] = {
                    "label": label,
                    "path": encode(list(path)[: route.public_length]),
                    "loss": reason,
                }
        return list(losses.values())

    def _outlives(self, call: Call, root_name: str, values: Iterable[Any]) -> bool:
        return self._reach.outlives_attempt(values, through_collections=root_name not in call.roots.contexts)

    # Restoring

    def restore(self, call: Call, recorded: RecordedChanges, handler: Any = None) -> None:
        """Repeats the changes of a call that a replay has skipped. Raises `ReplayDiverged` if that is impossible.

        `handler` is the asyncio task that runs the handler. Only old records need it.
        """
        self._look(call.parent)
        for change in recorded["changes"]:
            if old_records.is_old(change):
                reason = self._restore_old(call, change, recorded["rank"], handler)
            else:
                reason = self._restore(call, change, recorded["rank"])
            if reason:
                raise ReplayDiverged(
                    f"{call.subject} changed `{change['label']}`, and a replay cannot repeat that change, because "
                    f"{reason}. Keep what tools change as plain data in the context, and give the context the same "
                    "first values in every attempt. Create a cache or a client outside the handler. Then retry "
                    "the task from the start"
                )

        for edit in self._snapshot.take_edits():
            slot = self._slot_for(edit, call.lineage[1:])
            slot.add(edit, {call.key})
            slot.settle({outer.key for outer in call.lineage})
            slot.included_calls.discard(call.key)

    def _restore(self, call: Call, change: Change, rank: list[int]) -> str | None:
        """Returns the reason if the change cannot be restored."""
        name, *path = decode(change["path"])
        owners = [call.roots.by_name().get(name, MISSING)]
        for key in path:
            owners.append(children_in(self._inspector.members(owners[-1]) or {}).get(key, MISSING))

        reason = change.get("loss") or self._write_if_expected(call, change, rank, owners[-1])
        # An object that outlives the attempt still has the change, and maybe those of other tasks.
        found = [owner for owner in owners if not isinstance(owner, str | int | float | None)]
        return None if not reason or self._outlives(call, name, found) else reason

    def _write_if_expected(self, call: Call, change: Change, rank: list[int], owner: Any) -> str | None:
        members = self._inspector.members(owner)
        key = decode(change["key"]) if "key" in change else CONTENT
        if members is None or (key is CONTENT) != (CONTENT in members):
            return _NO_SUCH_OBJECT

        present = members.get(key, MISSING)
        value = decode(change["value"]) if "value" in change else MISSING
        if "start" in change:
            value = [*present[: change["start"]], *value]
        address = (id(owner), key)
        if address in self._ranks or address in self._slots or outline(present) == change["before"]:
            return self._write(call, change, rank, owner, key, value)
        return None if _has_already(present, value) else "the replay began with a different value"

    def _restore_old(self, call: Call, change: Change, rank: list[int], handler: Any) -> str | None:
        update = old_records.update_for(change, call.roots.by_name(), handler)
        if not isinstance(update, old_records.Update):
            return update
        if update.may_be_shared and self._reach.outlives_attempt(update.owners, through_collections=False):
            return None
        if update.buffer is not None:
            old_records.write_buffer(update.owners[-1], update.buffer)
            return None
        key, value = update.member.get("key", CONTENT), update.member.get("value", MISSING)
        return self._write(call, change, rank, update.owners[-1], key, value)

    def _write(
        self, call: Call, change: Change, rank: list[int], owner: Any, key: Any, value: Any
    ) -> str | None:
        address = (id(owner), key)
        outer_keys = {outer.key for outer in call.lineage}
        if (slot := self._slots.get(address)) and slot.authors() - outer_keys:
            return "a parallel call has changed it first"
        if address in self._ranks and self._ranks[address][1] > rank:
            return None

        write_member(owner, key, value)
        self._ranks[address] = (owner, rank)
        self._included_calls[address] = set(change.get("includes", ())) - outer_keys
        return None


def _is_connecting(slot: Slot, slots: list[Slot]) -> bool:
    """Returns whether the slot has got a connection, or is a flag beside one. A replay opens another connection."""
    if slot.key is CONTENT:
        return False
    candidates = slots if isinstance(slot.settled, bool) else [slot]
    return any(
        not isinstance(other.settled, COLLECTIONS) and is_resource(other.settled) for other in candidates
    )


def _has_already(present: Any, value: Any) -> bool:
    """Returns whether a value shows the change, as it does if the handler loads it from where the call saved it."""
    if isinstance(present, list) and isinstance(value, list) and value:
        present = present[: len(value)]
    try:
        return present is value or bool(present == value)
    except (TypeError, ValueError):
        return False


def _repeated_change(call: Call, label: str) -> ReplayDiverged:
    return ReplayDiverged(
        f"{call.subject} ran again and changed `{label}`, which may already include the same change from its "
        "first run, because a parallel call recorded that value. Retry the task from the start. To prevent this, "
        "let parallel calls change different values, or run them one at a time"
    )
