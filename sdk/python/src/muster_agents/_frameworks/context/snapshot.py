"""Finds the members of some objects that have changed since the last look."""

import operator
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

from .members import CONTENT, MISSING, Members, children_in, has_attribute, is_computed
from .opaque import STATE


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

    def __init__(self, read_members: Callable[[Any], Members | None]) -> None:
        self._read_members = read_members
        # Each object and its members, by the object's `id()`. Holding an object keeps Python from reusing its id.
        self._objects: dict[int, tuple[Any, Members]] = {}
        self._cheap_ids: list[int] = []
        self._costly_ids: dict[int, None] = {}
        # The number of values that a quick look compares.
        self.size = 0

    def add(self, roots: Iterable[Any], is_costly: bool = False) -> None:
        pending = list(roots)
        for value in pending:
            if id(value) in self._objects or (members := self._read_members(value)) is None:
                continue
            self._objects[id(value)] = (value, members)
            children = children_in(members)
            if is_costly or STATE in members:
                self._costly_ids[id(value)] = None
            else:
                self._cheap_ids.append(id(value))
                self.size += len(children) + 1
            pending += children.values()

    def members_of(self, value: Any) -> Members | None:
        entry = self._objects.get(id(value))
        return entry[1] if entry else None

    def take_edits(self, is_quick: bool = False) -> list[Edit]:
        edits = []
        for owner_id in [*self._cheap_ids, *(() if is_quick else self._costly_ids)]:
            owner, before = self._objects[owner_id]
            now = self._read_members(owner)
            if now is None or not (keys := _changed_keys(before, now)):
                continue

            is_costly = owner_id in self._costly_ids
            self._objects[owner_id] = (owner, now)
            self.add(children_in(now).values(), is_costly)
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
