"""Attributes the edits of contexts to the calls that made them, and restores the changes of recorded calls.

A *call* is one run of a tool, a hook or a graph node. All calls of an attempt share one tracker, because
several agents may share a context. This module does no I/O.
"""

import itertools
import json
import types
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, TypedDict

from ..._replay.records import RecordChanges
from ..._shared import warnings
from ..._shared.errors import Fatal, ReplayDiverged
from ..adapter_warnings import context_overwritten
from .changes import VARIABLE, Change, Codec, Root, Roots, Route, outline, routes_from
from .credentials import has_certain_credential, has_credential
from .members import CONTENT, MISSING, Inspector, Members, children_in, is_resource, write_member
from .opaque import STATE, Checksum, is_buffer, may_be_cache
from .overwrites import Overwrites
from .slots import Slot
from .snapshot import Edit, Snapshot

# The most lost changes that one call lists for a large variable, and the most oversized objects that it names.
_LISTED_MAX = 20
# The most that one call stores for a large variable. Replacing a table with a sorted copy changes all its values.
_LARGE_CHANGES_BYTES_MAX = 256 * 1024

_NO_SUCH_OBJECT = "the replay has no such object"
_UNSTORABLE = "the new value cannot be stored"
_OVERSIZED = "it is too large to be tracked"
_TOO_LARGE = "the change is too large to store"
_CREDENTIAL = "the change may involve a credential, which Muster does not store"
_UNCERTAIN_AUTHOR = "code that is not a step may have changed it at the same time"

# The `id()` of an object, and the key of one of its members.
_Address = tuple[int, Any]


class RecordedChanges(TypedDict):
    # A higher rank means a later state. A change includes the earlier changes of parallel calls to that value.
    rank: list[int]
    changes: list[Change]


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
    # Returns the `id()` of each object that the handler's own code may have changed since the call began.
    find_contested_objects: Callable[[], Container[int]] = frozenset
    # What the task must be told when the call has ended.
    found_warnings: list[warnings.WorkerWarning] = field(default_factory=list)

    @property
    def lineage(self) -> "list[Call]":
        return [self, *self.parent.lineage] if self.parent else [self]


class Tracker:
    def __init__(self) -> None:
        self._inspector = Inspector()
        self._codec = Codec(self._inspector)
        self._sequence = itertools.count()
        self._running: list[Call] = []
        # These two start afresh whenever no call is running.
        self._snapshot = Snapshot(self._inspector.members)
        self._slots: dict[_Address, Slot] = {}
        # For each value that this attempt has changed or restored, its owner and the rank of its state.
        self._ranks: dict[_Address, tuple[Any, list[int]]] = {}
        # For each restored value, the calls whose edits it may already include.
        self._included_calls: dict[_Address, set[str]] = {}
        self.overwrites = Overwrites()

    @property
    def inspector(self) -> Inspector:
        return self._inspector

    def tracks(self, roots: Roots) -> bool:
        self._adopt(roots)
        return any(self._inspector.is_tracked(root.value) for root in roots.values())

    def _adopt(self, roots: Roots) -> None:
        for root in roots.values():
            if root.on_mismatch == "overwrite":
                self._inspector.treat_as_data(root.value)

    # Recording

    def begin(self, call: Call, active: Call | None = None) -> None:
        self.look(active)
        # An object that several roots lead to is tracked in the way of the first, so the most exact come first.
        for name, root in call.roots.items():
            if not name.startswith(VARIABLE):
                self._snapshot.add([root.value])
        large_variables = []
        for name, root in call.roots.items():
            if name.startswith(VARIABLE) and not self._snapshot.add_small_variable(root.value, root.excluded):
                large_variables.append(root)
        for root in large_variables:
            self._snapshot.add_large_variable(root.value, root.excluded)
        self._running.append(call)

    def look_if_parallel(self, active: Call | None) -> None:
        """Looks for edits if they could otherwise be attributed to the wrong call, and if that is affordable."""
        # The handler's other code runs in parallel too, and may edit its variables. A quick look skips opaque ones.
        has_variables = any(
            name.startswith(VARIABLE) and STATE not in (self._snapshot.members_of(root.value) or {})
            for call in self._running
            for name, root in call.roots.items()
        )
        if has_variables or len(self._innermost_calls()) > 1:
            self.look(active, is_quick=True)

    def look(self, active: Call | None = None, is_quick: bool = False) -> None:
        """Attributes the edits since the last look. `active` is the call whose coroutine has run since then."""
        if not (edits := self._snapshot.take_edits(is_quick)):
            return

        innermost = self._innermost_calls()
        authors = [call for call in innermost if call is active or call.is_unobserved]
        for edit in edits:
            # The handler may have made a late edit while the calls were paused, and would repeat it in a replay.
            is_author_unknown = edit.is_late or not authors
            edit_authors = innermost if is_author_unknown else authors
            slot = self._slot_for(edit, edit_authors)
            slot.add(edit, {author.key for author in edit_authors})
            slot.has_unknown_author |= is_author_unknown
            slot.has_presumed_author |= not is_quick or active is None or edit.is_late
            slot.has_unrecorded_author |= not all(author.is_recorded for author in edit_authors)

    def end(self, call: Call, last_order: int, has_failed: bool) -> RecordedChanges | None:
        """Returns the call's changes. `last_order` is the `order` of the task's latest record."""
        self.look()
        self._running.remove(call)
        try:
            if not call.is_recorded:
                return None
            rank = [last_order, next(self._sequence)]
            changes = self._settle(call, rank, has_failed) + self._oversized_objects(call)
            return {"rank": rank, "changes": changes} if changes else None
        finally:
            if not self._running:
                self._snapshot = Snapshot(self._inspector.members)
                self._slots = {}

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
            if is_author and call.key in self._included_calls.get(address, ()):
                repeated.add(address)
            slot.settle({outer.key for outer in call.lineage})
            # A failed call may run again in the task's next try.
            if not has_failed:
                slot.included_calls.discard(call.key)
            self._ranks[address] = (slot.owner, rank)
            self._inspector.note_change(slot.owner)
            slots_by_owner.setdefault(id(slot.owner), []).append(slot)
        if not slots_by_owner:
            return []

        routes = self._routes_to(call.roots, slots_by_owner.keys())
        # A token is often accompanied by its expiry time. Restoring only that would keep a replay from getting a token.
        groups_with_credential = {
            _group_of(route)
            for route in routes
            if any(self._is_credential(route, slot) for slot in slots_by_owner[id(route.value)])
        }

        contested_ids = call.find_contested_objects()
        changes_by_root: dict[str, list[Change]] = {}
        for route in routes:
            slots = slots_by_owner[id(route.value)]
            for slot in slots:
                if (id(slot.owner), slot.key) in repeated and not slot.is_repeatable():
                    self._check_repeated_change(call, slot, route)
                self._check_stored_credential(call, slot, route)
            root_changes = changes_by_root.setdefault(route.path[0], [])
            is_contested = _is_among(contested_ids, route, call.roots)
            root_changes += self._changes_at(
                route, slots, _group_of(route) in groups_with_credential, is_contested
            )

        changes: list[Change] = []
        for name, root_changes in changes_by_root.items():
            if name.startswith(VARIABLE) and id(call.roots[name].value) in self._snapshot.large_variables:
                changes += self._limit_changes(name, root_changes)
            else:
                changes += root_changes
        return changes

    def _limit_changes(self, name: str, changes: list[Change]) -> list[Change]:
        """Keeps the record small if a call has changed much of a large variable."""
        variable = Route((name,), None, is_data=False)
        stored = [change for change in changes if "loss" not in change]
        if len(json.dumps(stored)) > _LARGE_CHANGES_BYTES_MAX:
            return [self._loss_at(variable, _TOO_LARGE)]
        if len(changes) - len(stored) > _LISTED_MAX:
            return [*stored, self._loss_at(variable, _UNCERTAIN_AUTHOR)]
        return changes

    def _oversized_objects(self, call: Call) -> list[Change]:
        """Names what the call may have changed unseen, so that a replay which skips the call can warn."""
        if not self._snapshot.oversized:
            return []
        routes = self._routes_to(call.roots, self._snapshot.oversized)
        return [self._loss_at(route, _OVERSIZED) | {"is_doubtful": True} for route in routes[:_LISTED_MAX]]

    def _loss_at(self, route: Route, reason: str) -> Change:
        path = self._encoded_path(route)
        return {"label": route.label, "path": path, "is_data": False, "loss": reason, "is_optional": True}

    def _encoded_path(self, route: Route) -> RecordChanges:
        """Returns only the root if the path itself cannot be stored."""
        try:
            return self._codec.encode(list(route.path))
        except Fatal:
            return self._codec.encode(list(route.path[:1]))

    def _routes_to(self, roots: Roots, owner_ids: Container[int]) -> list[Route]:
        routes = [
            route
            for name, root in roots.items()
            for route in routes_from(name, root, self._inspector, self._settled_members)
            if id(route.value) in owner_ids
        ]
        # The handler usually has its context in a variable too.
        in_contexts = {id(route.value) for route in routes if not route.is_variable}
        return [route for route in routes if not (route.is_variable and id(route.value) in in_contexts)]

    def _is_credential(self, route: Route, slot: Slot) -> bool:
        """The data in a context is always stored, because the application has put it there for its tools."""
        target = route.to(slot.key, None, self._inspector)
        value = slot.appended_items() or slot.settled
        return not target.is_data and has_credential(target.path, value, target.is_private, self._inspector)

    def _check_stored_credential(self, call: Call, slot: Slot, route: Route) -> None:
        """Reports a credential in a context's data. It is stored, because later tools may depend on it."""
        target = route.to(slot.key, None, self._inspector)
        if not target.is_data or slot.has_unrecorded_author:
            return
        if has_certain_credential(target.path, slot.appended_items() or slot.settled, self._inspector):
            call.found_warnings.append(warnings.credential_stored(call.subject, target.label))

    def _check_repeated_change(self, call: Call, slot: Slot, route: Route) -> None:
        """Handles a call that changes a restored value, which may include the same change from its first run."""
        target = route.to(slot.key, None, self._inspector)
        if not (_is_optional(route, target) or self._has_only_new_items(slot)):
            raise _repeated_change(call, target.label)
        call.found_warnings.append(warnings.context_change_uncertain(call.subject, target.label))

    def _has_only_new_items(self, slot: Slot) -> bool:
        """If a list had none of the appended items, they are repeated only if they vary from run to run."""
        with suppress(Fatal):
            if new_items := slot.appended_items():
                restored = [self._codec.encode(item) for item in slot.first]
                return not any(self._codec.encode(item) in restored for item in new_items)
        return False

    def _settled_members(self, owner: Any) -> Members | None:
        """Returns an object's members as a replay would have them, without the edits of running calls."""
        if (members := self._snapshot.members_of(owner)) is None:
            return None
        slots = ((key, self._slots.get((id(owner), key))) for key in members)
        return members | {key: slot.settled for key, slot in slots if slot}

    def _changes_at(
        self, route: Route, slots: list[Slot], is_beside_credential: bool, is_contested: bool
    ) -> list[Change]:
        changes: list[tuple[Slot, Change]] = []
        has_new_resource = False
        for slot in slots:
            # For example, the call has added a row to a session and then committed it.
            if isinstance(slot.settled, Checksum) and slot.settled == slot.first:
                continue

            target = route.to(slot.key, None, self._inspector)
            change: Change = {"label": target.label, "is_data": target.is_data}
            if slot.has_unrecorded_author or (slot.has_unknown_author and route.is_variable):
                change |= {"loss": _UNCERTAIN_AUTHOR, "is_optional": True}
            elif is_beside_credential and not target.is_data:
                change |= {"loss": _CREDENTIAL, "is_optional": True}
            else:
                try:
                    change |= self._codec.describe(slot, route)
                except Fatal:
                    if not target.is_data and is_resource(slot.settled):
                        has_new_resource = True
                        continue
                    change |= {"loss": _UNSTORABLE, "is_optional": _is_optional(route, target)}

            if "loss" in change:
                change["path"] = self._encoded_path(route)
                if slot.key == STATE and may_be_cache(slot.owner):
                    change["is_doubtful"] = True
            elif is_contested and slot.has_presumed_author:
                change["is_contested"] = True
            if slot.included_calls:
                change["includes"] = sorted(slot.included_calls)
            changes.append((slot, change))

        # An object that has opened a connection will open another one in a replay, unless a restored flag
        # tells it that it is connected already.
        return [
            change
            for slot, change in changes
            if change["is_data"] or not (has_new_resource and isinstance(slot.settled, bool))
        ]

    # Restoring

    def restore(self, call: Call, recorded: RecordedChanges) -> list[warnings.WorkerWarning]:
        """Repeats the changes of a call that a replay has skipped. Raises `ReplayDiverged` if that is impossible."""
        self._adopt(call.roots)
        self.look(call.parent)
        found_warnings = []
        for change in recorded["changes"]:
            if reason := self._restore_change(call, change, recorded["rank"]):
                is_needed = not change["is_optional"] if "loss" in change else change["is_data"]
                if change.get("is_doubtful"):
                    warning = warnings.context_maybe_not_restored(call.subject, change["label"], reason)
                else:
                    warning = warnings.context_not_restored(call.subject, change["label"], reason)
                if is_needed:
                    raise ReplayDiverged(f"{warning.message} {warning.remedy}")
                found_warnings.append(warning)
            elif change.get("is_contested"):
                found_warnings.append(warnings.context_change_contested(call.subject, change["label"]))

        outer_calls = call.lineage[1:]
        for edit in self._snapshot.take_edits():
            slot = self._slot_for(edit, outer_calls)
            slot.add(edit, {call.key})
            slot.settle({outer.key for outer in call.lineage})
            slot.included_calls.discard(call.key)
        return found_warnings

    def _restore_change(self, call: Call, change: Change, rank: list[int]) -> str | None:
        """Returns the reason if the change cannot be restored."""
        name, *path = self._codec.decode(change["path"])
        if not (root := call.roots.get(name)):
            return _NO_SUCH_OBJECT

        owners = [root.value]
        for key in path:
            owners.append(children_in(self._inspector.members(owners[-1]) or {}).get(key))
        # An object that outlives the attempt still has the change, and maybe those of other tasks.
        if not change["is_data"] and any(map(self._inspector.is_shared, owners)):
            return None
        if any(id(owner) in root.excluded for owner in owners):
            return None
        if "loss" in change:
            return change["loss"]

        members = self._inspector.members(owners[-1])
        key = self._codec.decode(change["key"]) if "key" in change else CONTENT
        if members is None or (key is CONTENT) != (CONTENT in members):
            return _NO_SUCH_OBJECT
        return self._write(call, change, rank, root, owners[-1], key, members.get(key, MISSING))

    def _write(
        self, call: Call, change: Change, rank: list[int], root: Root, owner: Any, key: Any, present: Any
    ) -> str | None:
        address = (id(owner), key)
        outer_keys = {outer.key for outer in call.lineage}
        known = self._ranks.get(address)
        if (slot := self._slots.get(address)) and slot.authors() - outer_keys:
            return "a parallel call has changed it first"
        if known and known[1] > rank:
            return None

        value = self._codec.decode(change["value"]) if "value" in change else MISSING
        if "start" in change:
            value = [*present[: change["start"]], *value]
        may_overwrite = change["is_data"] and root.on_mismatch == "overwrite"
        is_expected = known or slot or outline(present) == change["before"]
        if not (is_expected or may_overwrite):
            return None if _has_already(present, value) else "the replay began with a different value"

        # Appending loses nothing if the list has as many items as it had for the recorded call.
        keeps_all_items = isinstance(present, list) and len(present) == change.get("start")
        if not (is_expected or keeps_all_items):
            self.overwrites.add(address, present, context_overwritten(call.subject, change["label"]))
        self.overwrites.note_write(address, value)

        write_member(owner, key, value)
        self._inspector.note_change(owner)
        self._ranks[address] = (owner, rank)
        self._included_calls[address] = set(change.get("includes", ())) - outer_keys
        return None


def _is_optional(owner: Route, target: Route) -> bool:
    """Returns whether the value may be a cache or a statistic, which a correct program does not depend on."""
    if target.is_data:
        return False
    # The pickle of a library's container may also change when the container only reorganizes itself.
    if target.path[-1] == STATE and not is_buffer(owner.value):
        return True
    # An object that holds a connection is a client.
    return target.is_private or target.is_variable or is_resource(owner.value)


def _is_among(ids: Container[int], route: Route, roots: Roots) -> bool:
    """The root counts too, because the search that has found the ids may have stopped inside it."""
    root = roots[route.path[0]].value
    # A frame shows the value in a cell, but not the cell itself.
    is_assignable = isinstance(root, types.CellType) and id(_content_of(root)) in ids
    return is_assignable or id(root) in ids or id(route.value) in ids


def _content_of(cell: types.CellType) -> Any:
    with suppress(ValueError):
        return cell.cell_contents
    return MISSING


def _group_of(route: Route) -> int | None:
    """Identifies the values that belong together: the members of one object, or the handler's own variables."""
    return None if isinstance(route.value, types.CellType) else id(route.value)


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
