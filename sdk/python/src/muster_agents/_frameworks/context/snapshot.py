"""Finds the members of some objects that have changed since the last look."""

import heapq
import itertools
import math
import operator
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .members import CONTENT, MISSING, Members, children_in, has_attribute, is_computed, length_of
from .opaque import READ_BYTES_MAX, STATE, Checksum

# How many values of one root the quick looks may compare in total.
_COMPARISONS_MAX = 1_000_000
# A variable with more values than this is large, which means too large to compare whenever a call pauses.
_SMALL_VARIABLE_VALUES_MAX = 10_000
# How many values of a large variable a quick look still compares.
_SMALL_PARTS_VALUES_MAX = 1_000
# Each call reads its variables at least twice, so this limits the other parts of a large variable.
_LARGE_PARTS_VALUES_MAX = 100_000


class Edit(NamedTuple):
    owner: Any
    key: Any
    before: Any
    after: Any
    # Whether a quick look may have skipped the owner, so that the edit may be older than the last look.
    is_late: bool = False


@dataclass
class _Region:
    """The objects that were first found through one root. A region cannot use up the comparisons of another."""

    cheap_ids: list[int] = field(default_factory=list)
    costly_ids: list[int] = field(default_factory=list)
    comparisons: int = 0
    has_missed_look: bool = False


@dataclass
class _Allowance:
    """How much more a search for new objects may read."""

    values_left: float
    bytes_left: int = READ_BYTES_MAX


class Snapshot:
    """Remembers the members of every object that its roots lead to.

    An object is *costly* if it is opaque or in a large part of a variable. A quick look skips those objects.
    """

    def __init__(self, read_members: Callable[[Any, int], Members | None]) -> None:
        """The second argument of `read_members` is the most bytes that it may read of an opaque container."""
        self._read_members = read_members
        # Each object and its members, by the object's `id()`. Holding an object keeps Python from reusing its id.
        self._objects: dict[int, tuple[Any, Members]] = {}
        self._regions: list[_Region] = []
        # The large variables, by their `id()`.
        self.large_variables: dict[int, Any] = {}
        # The parts of variables and the opaque containers that are too large to compare, by their `id()`.
        self.oversized: dict[int, Any] = {}

    def add(self, roots: Iterable[Any]) -> None:
        """The number of values has no limit, because the application relies on a replay to restore its context."""
        region = _Region()
        self._add(roots, region, _Allowance(math.inf))
        self._keep(region)

    def add_small_variable(self, value: Any, excluded: Container[int]) -> bool:
        """Adds nothing and returns False if the variable is large."""
        region = _Region()
        is_small = self._add([value], region, _Allowance(_SMALL_VARIABLE_VALUES_MAX), excluded)
        self._keep(region)
        return is_small

    def add_large_variable(self, value: Any, excluded: Container[int]) -> None:
        if id(value) in self.large_variables:
            return
        self.large_variables[id(value)] = value

        region = _Region()
        allowance = _Allowance(_SMALL_PARTS_VALUES_MAX)
        large_parts = self._add_small_parts(value, region, allowance, excluded)

        allowance.values_left = _LARGE_PARTS_VALUES_MAX
        for part in large_parts:
            if not self._add([part], region, allowance, excluded, is_costly=True):
                self.oversized[id(part)] = part
        self._keep(region)

    def _keep(self, region: _Region) -> None:
        if region.cheap_ids or region.costly_ids:
            self._regions.append(region)

    def _add_small_parts(
        self, root: Any, region: _Region, allowance: _Allowance, excluded: Container[int]
    ) -> list[Any]:
        """Returns the objects that did not fit. The search does not enter them."""
        large_parts = []
        # An object's rank is the product of the sizes along its path. A short list beside a table therefore comes
        # before the table's rows. The counter keeps the heap from comparing the objects themselves.
        counter = itertools.count()
        pending = [(1, next(counter), 1, root)]
        while pending:
            _, _, outer_rank, value = heapq.heappop(pending)
            if id(value) in self._objects or id(value) in excluded:
                continue
            if length_of(value) > allowance.values_left:
                large_parts.append(value)
                continue
            if (members := self._read(value, allowance)) is None:
                continue
            if (size := _size_of(value, members)) > allowance.values_left:
                large_parts.append(value)
                continue

            allowance.values_left -= size
            self._remember(value, members, region, is_costly=False)
            rank = outer_rank * size
            for child in children_in(members).values():
                heapq.heappush(pending, (rank * max(length_of(child), 1), next(counter), rank, child))
        return large_parts

    def _add(
        self,
        roots: Iterable[Any],
        region: _Region,
        allowance: _Allowance,
        excluded: Container[int] = (),
        is_costly: bool = False,
    ) -> bool:
        """Adds nothing and returns False if the roots lead to more new values than the allowance has left."""
        found: dict[int, tuple[Any, Members]] = {}
        pending = list(roots)
        for value in pending:
            if id(value) in self._objects or id(value) in found or id(value) in excluded:
                continue
            if length_of(value) > allowance.values_left:
                return False
            if (members := self._read(value, allowance)) is None:
                continue
            if (size := _size_of(value, members)) > allowance.values_left:
                return False

            allowance.values_left -= size
            found[id(value)] = (value, members)
            pending += children_in(members).values()

        for value, members in found.values():
            self._remember(value, members, region, is_costly)
        return True

    def _read(self, value: Any, allowance: _Allowance) -> Members | None:
        """Returns None if the value is not tracked, or is an opaque container with too many bytes."""
        if (members := self._read_members(value, allowance.bytes_left)) is None:
            return None

        state = members.get(STATE, b"")
        allowance.bytes_left -= state.bytes_read if isinstance(state, Checksum) else len(state)
        if isinstance(state, Checksum) and state.value is None:
            self.oversized[id(value)] = value
            return None
        return members

    def _remember(self, value: Any, members: Members, region: _Region, is_costly: bool) -> None:
        self._objects[id(value)] = (value, members)
        self.oversized.pop(id(value), None)
        if is_costly or STATE in members:
            region.costly_ids.append(id(value))
        else:
            region.cheap_ids.append(id(value))

    def members_of(self, value: Any) -> Members | None:
        if entry := self._objects.get(id(value)):
            return entry[1]
        return {} if id(value) in self.oversized else None

    def take_edits(self, is_quick: bool = False) -> list[Edit]:
        """A quick look is one of the many between the pieces of a call's code. It skips what it cannot afford."""
        edits = []
        for region in self._regions:
            if is_quick and region.comparisons > _COMPARISONS_MAX:
                region.has_missed_look = True
                continue

            # The lists are copied, because an edit may add objects to them.
            costly_ids = [] if is_quick else list(region.costly_ids)
            for owner_id in list(region.cheap_ids):
                if is_quick:
                    region.comparisons += _size_of(*self._objects[owner_id]) + 1
                edits += self._edits_of(owner_id, region, is_costly=False)
            for owner_id in costly_ids:
                edits += self._edits_of(owner_id, region, is_costly=True)
        return edits

    def _edits_of(self, owner_id: int, region: _Region, is_costly: bool) -> list[Edit]:
        owner, before = self._objects[owner_id]
        now = self._read_members(owner, READ_BYTES_MAX)
        if now is None or not (keys := _changed_keys(before, now)):
            return []

        self._objects[owner_id] = (owner, now)
        # An earlier child may have been left out on purpose.
        earlier_ids = set(map(id, children_in(before).values()))
        new_children = [child for child in children_in(now).values() if id(child) not in earlier_ids]
        allowance = _Allowance(_LARGE_PARTS_VALUES_MAX if is_costly else math.inf)
        self._add(new_children, region, allowance, is_costly=is_costly)

        edits = []
        is_late = is_costly or region.has_missed_look
        for key in keys:
            is_no_longer_tracked = key not in now and has_attribute(owner, key)
            is_cached = key not in before and is_computed(owner, key)
            if not is_no_longer_tracked and not is_cached:
                edits.append(Edit(owner, key, before.get(key, MISSING), now.get(key, MISSING), is_late))
        return edits


def _size_of(value: Any, members: Members) -> int:
    return length_of(value) or len(children_in(members))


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
