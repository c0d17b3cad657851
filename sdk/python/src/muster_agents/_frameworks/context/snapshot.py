"""Finds the members of some objects that have changed since the last look."""

import math
import operator
from collections.abc import Callable, Container, Iterable
from typing import Any, NamedTuple

from .members import CONTENT, MISSING, Members, children_in, has_attribute, is_computed, length_of
from .opaque import READ_BYTES_MAX, STATE, Checksum

# Each call reads its variables at least twice, so a variable with more values than this is not tracked.
_VARIABLE_VALUES_MAX = 100_000


class Edit(NamedTuple):
    owner: Any
    key: Any
    before: Any
    after: Any
    # Whether the owner is costly, so that the edit may be older than the last look.
    is_late: bool = False


class Snapshot:
    """Remembers the members of every object that its roots lead to.

    An object is *costly* if it is opaque or part of a large variable. A quick look skips those objects.
    """

    def __init__(self, read_members: Callable[[Any, int], Members | None]) -> None:
        """The second argument of `read_members` is the most bytes that it may read of an opaque container."""
        self._read_members = read_members
        # Each object and its members, by the object's `id()`. Holding an object keeps Python from reusing its id.
        self._objects: dict[int, tuple[Any, Members]] = {}
        self._cheap_ids: list[int] = []
        self._costly_ids: dict[int, None] = {}
        # The variables and opaque containers that are too large to compare, by their `id()`.
        self.oversized: dict[int, Any] = {}
        # The number of values that a quick look compares.
        self.size = 0

    def add(self, roots: Iterable[Any]) -> None:
        """The number of values has no limit, because the application relies on a replay to restore its context."""
        self._add(roots, is_costly=False)

    def add_variable(self, value: Any, excluded: Container[int], is_costly: bool) -> None:
        if id(value) in self.oversized:
            return
        if not self._add([value], is_costly, _VARIABLE_VALUES_MAX, excluded):
            self.oversized[id(value)] = value

    def _add(
        self,
        roots: Iterable[Any],
        is_costly: bool,
        values_max: float = math.inf,
        excluded: Container[int] = (),
    ) -> bool:
        """Adds nothing and returns False if the roots lead to more than `values_max` new values."""
        found: dict[int, tuple[Any, Members]] = {}
        values_left = values_max
        bytes_left = READ_BYTES_MAX

        pending = list(roots)
        for value in pending:
            if id(value) in self._objects or id(value) in found or id(value) in excluded:
                continue
            if length_of(value) > values_left:
                return False
            if (members := self._read_members(value, bytes_left)) is None:
                continue

            state = members.get(STATE, b"")
            bytes_left -= state.bytes_read if isinstance(state, Checksum) else len(state)
            if isinstance(state, Checksum) and state.value is None:
                self.oversized[id(value)] = value
                continue

            children = children_in(members)
            values_left -= length_of(value) or len(children)
            if values_left < 0:
                return False
            found[id(value)] = (value, members)
            pending += children.values()

        self._objects |= found
        for object_id, (_, members) in found.items():
            self.oversized.pop(object_id, None)
            if is_costly or STATE in members:
                self._costly_ids[object_id] = None
            else:
                self._cheap_ids.append(object_id)
                self.size += len(children_in(members)) + 1
        return True

    def members_of(self, value: Any) -> Members | None:
        if entry := self._objects.get(id(value)):
            return entry[1]
        return {} if id(value) in self.oversized else None

    def take_edits(self, is_quick: bool = False) -> list[Edit]:
        edits = []
        for owner_id in [*self._cheap_ids, *(() if is_quick else self._costly_ids)]:
            owner, before = self._objects[owner_id]
            now = self._read_members(owner, READ_BYTES_MAX)
            if now is None or not (keys := _changed_keys(before, now)):
                continue

            is_costly = owner_id in self._costly_ids
            self._objects[owner_id] = (owner, now)
            # An earlier child may have been left out on purpose.
            earlier_ids = set(map(id, children_in(before).values()))
            new_children = [child for child in children_in(now).values() if id(child) not in earlier_ids]
            self._add(new_children, is_costly, _VARIABLE_VALUES_MAX if is_costly else math.inf)
            for key in keys:
                is_no_longer_tracked = key not in now and has_attribute(owner, key)
                is_cached = key not in before and is_computed(owner, key)
                if not is_no_longer_tracked and not is_cached:
                    edits.append(Edit(owner, key, before.get(key, MISSING), now.get(key, MISSING), is_costly))
        return edits


def _changed_keys(before: Members, now: Members) -> list[Any]:
    if CONTENT in now:
        return [] if _is_same_content(before[CONTENT], now[CONTENT]) else [CONTENT]
    if STATE in now:
        return [] if before.get(STATE) == now[STATE] else [STATE]
    removed = [key for key in before if key not in now]
    return removed + [key for key, item in now.items() if before.get(key, MISSING) is not item]


def _is_same_content(before: Any, now: Any) -> bool:
    if isinstance(now, set):
        return bool(before == now)
    return len(before) == len(now) and all(map(operator.is_, before, now))
