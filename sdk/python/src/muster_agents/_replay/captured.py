"""Tells steps of the same name and arguments apart by the variables that their functions have captured.

For example, a loop over a set may run `lambda: book(item)` in another order in a replay. The record of each
step stores a short digest for each captured variable. A value that only one record has *points to* that
record. Any other value proves nothing, because a variable may also hold the time or a list that steps append
to. This module does no I/O.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Set

from .records import Record, state_of

Captured = Mapping[str, str]
"""The digest of each captured variable, by name."""


class AmbiguousCapture(Exception):
    """The captured values show that the steps began in another order, but not which record is whose."""


class CapturedValues:
    """The captured values in the records that share a name and an argument digest."""

    def __init__(self, records: Iterable[Record]) -> None:
        # Whether a step has used a record that is not at the step's own position.
        self.is_reordered = False
        self._keys_by_value: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        # For each record that is in use, the values of the step that uses it.
        self._users: dict[str, Captured] = {}
        for record in records:
            for variable in state_of(record).get("captured", {}).items():
                self._keys_by_value[variable].append(record["key"])

    def find(self, captured: Captured, used_keys: Set[str]) -> str | None:
        """Returns the key of the unused record that the values point to, if any."""
        targets = {
            name: keys[0]
            for name, value in captured.items()
            if len(keys := self._keys_by_value.get((name, value), [])) == 1
        }
        unused = set(targets.values()) - used_keys
        if len(unused) > 1 or any(self._was_taken_by_stranger(key, name) for name, key in targets.items()):
            raise AmbiguousCapture
        if targets and not unused and self.is_reordered:
            raise AmbiguousCapture
        return unused.pop() if unused else None

    def note_use(self, key: str, captured: Captured) -> None:
        self._users[key] = captured

    def _was_taken_by_stranger(self, key: str, name: str) -> bool:
        """Returns whether the record went to a step whose value of this variable is in no record."""
        value = self._users.get(key, {}).get(name)
        return value is not None and (name, value) not in self._keys_by_value
