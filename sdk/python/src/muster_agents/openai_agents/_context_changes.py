"""Detects what a step has changed in a run's context object, and repeats those changes in a replay.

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

# One object may be reachable from the context by several paths. A change to it is recorded once for each
# path, because in a replay each path may lead to a separate copy. At most this many paths to one object are
# followed, so that a cycle cannot cause an endless loop.
_PATHS_MAX = 8


def _members(value: Any, is_root: bool) -> dict[Any, Any] | None:
    """Returns a value's members, or None if changes inside the value are not tracked.

    An instance of a plain class is tracked only if it is the context object itself (`is_root`). Other
    instances are not tracked, because they may be clients that several tasks share.
    """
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
    """Remembers the current members of a value, recursively, so that `changes` can compare them later."""

    def __init__(self, root: Any) -> None:
        self._root = root
        # The members of each object, keyed by the object's `id()`. Holding the members keeps them alive, so
        # Python cannot reuse their ids.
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
            before = self._members[id(value)]
            now = _members(value, value is self._root) or {}
            unchanged = {
                key: item
                for key, item in now.items()
                if key in before and self._is_unchanged(before[key], item)
            }
            if isinstance(value, list):
                end = next(index for index in itertools.count() if index not in unchanged)
                unchanged = {index: unchanged[index] for index in range(end)}
                if end < max(len(before), len(now)):
                    yield ["tail", [*path, end], value[end:]]
            else:
                yield from (["delete", [*path, key], None] for key in before if key not in now)
                yield from (["set", [*path, key], item] for key, item in now.items() if key not in unchanged)
            pending += [(item, [*path, key]) for key, item in unchanged.items() if id(item) in self._members]

    def _is_unchanged(self, before: Any, now: Any) -> bool:
        return now is before and (not isinstance(now, set) or self._sets[id(now)] == now)


def apply(context: Any, change: Change) -> None:
    """Applies one change.

    Parallel steps may have recorded the same change, so applying a change twice must be harmless.
    """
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
        # Update the set in place, because the original step may have done so. This also works in a frozen
        # dataclass, whose attributes cannot be replaced.
        present.intersection_update(value)
        present.update(value)
    else:
        setattr(owner, key, value)
