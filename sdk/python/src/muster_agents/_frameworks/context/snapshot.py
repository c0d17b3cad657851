"""Finds the members of some objects that have changed since the last look."""

import heapq
import itertools
import math
import operator
from collections.abc import Callable, Iterable
from types import CellType
from typing import Any, NamedTuple

from .members import (
    CHECKSUM,
    CONTENT,
    MISSING,
    Members,
    children_in,
    fields_of,
    is_computed,
    length_of,
)

# How many values the quick looks may compare in total.
_COMPARISONS_MAX = 1_000_000
# How many values of one captured variable are compared. A context has no limit, because a replay must restore it.
_VARIABLE_VALUES_MAX = 110_000


class Edit(NamedTuple):
    owner: Any
    key: Any
    before: Any
    after: Any
    # Whether a quick look may have skipped the owner, so that the edit may be older than the last look.
    is_late: bool = False


class Snapshot:
    """Remembers the members of every object that its roots lead to."""

    def __init__(
        self,
        read_members: Callable[[Any], Members | None],
        is_variable_compared: Callable[[Any], bool] = lambda _: True,
    ) -> None:
        self._read_members = read_members
        self._is_variable_compared = is_variable_compared
        # Each object and its members, by the object's `id()`. Holding an object keeps Python from reusing its id.
        self._objects: dict[int, tuple[Any, Members]] = {}
        # The objects of contexts, which are the only ones that a quick look compares.
        self._quick_ids: dict[int, None] = {}
        self._comparisons = 0

    def add(self, roots: Iterable[Any], *, is_context: bool) -> None:
        values_left = math.inf if is_context else _VARIABLE_VALUES_MAX
        # An object's rank is the product of the sizes along its path. A short list beside a table therefore comes
        # before the table's rows. The counter keeps the heap from comparing the objects themselves.
        counter = itertools.count()
        pending = [(1, next(counter), 1, root) for root in roots]
        while pending:
            _, _, outer_rank, value = heapq.heappop(pending)
            if id(value) in self._objects or values_left <= length_of(value):
                continue
            if (members := self._read_members(value)) is None:
                continue

            self._objects[id(value)] = (value, members)
            if is_context and CHECKSUM not in members:
                self._quick_ids[id(value)] = None
            if isinstance(value, CellType):
                self.add(filter(self._is_variable_compared, members.values()), is_context=False)
                continue

            children = children_in(members)
            values_left -= len(children)
            rank = outer_rank * len(children)
            for child in children.values():
                if child is not None and not issubclass(type(child), str | int | float):
                    heapq.heappush(pending, (rank * max(length_of(child), 1), next(counter), rank, child))

    def members_of(self, value: Any) -> Members | None:
        entry = self._objects.get(id(value))
        return entry[1] if entry else None

    def take_edits(self, is_quick: bool = False) -> list[Edit]:
        """A quick look is one of the many between the pieces of parallel calls. It stops when it gets too costly."""
        is_exhausted = self._comparisons > _COMPARISONS_MAX
        if is_quick and is_exhausted:
            return []

        edits = []
        for owner_id in list(self._quick_ids if is_quick else self._objects):
            owner, before = self._objects[owner_id]
            if is_quick:
                self._comparisons += 1 + (length_of(owner) or len(before))
            now = self._read_members(owner)
            if now is None or not (keys := _changed_keys(owner, before, now)):
                continue

            is_context = owner_id in self._quick_ids
            self._objects[owner_id] = (owner, now)
            self.add(children_in(now).values(), is_context=is_context)
            is_late = is_exhausted or not is_context
            edits += [
                Edit(owner, key, before.get(key, MISSING), now.get(key, MISSING), is_late) for key in keys
            ]
        return edits


def _changed_keys(owner: Any, before: Members, now: Members) -> list[Any]:
    if CONTENT in now:
        return [] if _is_same_content(before[CONTENT], now[CONTENT]) else [CONTENT]
    if CHECKSUM in now:
        return [] if before == now else [CHECKSUM]

    # An object loses its private members when a second attempt sees it.
    is_dict = isinstance(owner, dict)
    removed = [key for key in before if key not in now and (is_dict or key not in fields_of(owner))]
    added = [key for key in now if key not in before and not is_computed(owner, key)]
    return removed + [key for key, item in before.items() if now.get(key, item) is not item] + added


def _is_same_content(before: Any, now: Any) -> bool:
    if isinstance(now, set):
        return bool(before == now)
    return len(before) == len(now) and all(map(operator.is_, before, now))
