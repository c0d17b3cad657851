"""Finds what a step has changed in a run's context, and makes those changes in a replay. It does no I/O.

A change is `[action, path, value]`. The path leads through attributes, keys and indexes. The actions are:

    set      puts the value there
    delete   removes the attribute or key
    tail     replaces a list's items from the path's last index on, so that appending records only the new items
"""

import dataclasses
import itertools
from collections import Counter
from collections.abc import Iterator
from typing import Any

from .._shared.encoding import is_model

Change = list[Any]

# Where the first run has one object in several places, a replay may have copies. So a change is recorded for each
# path, up to a number that ends cycles.
_PATHS_MAX = 8


def _members(value: Any, is_root: bool) -> dict[Any, Any] | None:
    """None for what is not looked into. An object of a plain class may be a client that all tasks share."""
    if isinstance(value, dict):
        return dict(value)
    if isinstance(value, list):
        return dict(enumerate(value))
    if isinstance(value, type):
        return None
    if dataclasses.is_dataclass(value):
        fields = {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    elif is_root or is_model(type(value)):
        fields = getattr(value, "model_extra", None) or {}
    else:
        return None
    return {name: item for name, item in (fields | getattr(value, "__dict__", {})).items() if name[0] != "_"}


class Snapshot:
    """A value with the members that it has now."""

    def __init__(self, root: Any) -> None:
        self._root = root
        # By an object's id. The members keep the objects alive, and so their ids unique.
        self._members: dict[int, dict[Any, Any]] = {}
        self._sets: dict[int, set[Any]] = {}
        pending = [root]
        for value in pending:
            if isinstance(value, set):
                self._sets[id(value)] = set(value)
            elif id(value) not in self._members and (members := _members(value, value is root)) is not None:
                self._members[id(value)] = members
                pending += members.values()

    def changes(self) -> Iterator[Change]:
        visits: Counter[int] = Counter()
        pending: list[tuple[Any, list[Any]]] = [(self._root, [])]
        for value, path in pending:
            if id(value) not in self._members or visits[id(value)] >= _PATHS_MAX:
                continue
            visits[id(value)] += 1
            before, now = self._members[id(value)], _members(value, value is self._root) or {}
            same = {key: item for key, item in now.items() if key in before and self._is(before[key], item)}
            if isinstance(value, list):
                end = next(place for place in itertools.count() if place not in same)
                same = {place: same[place] for place in range(end)}
                if end < max(len(before), len(now)):
                    yield ["tail", [*path, end], value[end:]]
            else:
                yield from (["delete", [*path, key], None] for key in before if key not in now)
                yield from (["set", [*path, key], item] for key, item in now.items() if key not in same)
            pending += [(item, [*path, key]) for key, item in same.items() if id(item) in self._members]

    def _is(self, before: Any, now: Any) -> bool:
        return now is before and (not isinstance(now, set) or self._sets[id(now)] == now)


def apply(context: Any, change: Change) -> None:
    """Parallel steps may have recorded the same change, so making it twice does no harm."""
    action, (*path, key), value = change
    owner = context
    for name in path:
        owner = owner[name] if isinstance(owner, dict | list) else getattr(owner, name)
    if action == "tail":
        owner[key:] = value
    elif isinstance(owner, dict):
        if action == "set":
            owner[key] = value
        else:
            owner.pop(key, None)
    elif action == "delete":
        vars(owner).pop(key, None)
    elif isinstance(present := getattr(owner, key, None), set) and isinstance(value, set):
        # The step may have changed the set in place, as it has to in a frozen dataclass.
        present.intersection_update(value)
        present.update(value)
    else:
        setattr(owner, key, value)
