"""Separates the edits that parallel calls make to one value.

Suppose that a slow tool appends "a" to a list, and a fast tool then appends "b" and finishes. If the fast
tool's record contained both items, the slow tool would add a second "a" when it runs again after a crash. So
the fast tool records ["b"], and the slow tool later records ["a", "b"].
"""

import enum
import operator
from collections.abc import Set
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple

from .members import CONTENT, MISSING
from .snapshot import Edit

_INSEPARABLE: Any = object()


class _PendingEdit(NamedTuple):
    # The keys of the calls that may have made the edit.
    authors: Set[str]
    before: Any
    after: Any


@dataclass
class Slot:
    """One member of one object, or all items of a list or set."""

    owner: Any
    key: Any
    # The value before the first edit, after the last edit, and after only the edits of ended calls.
    first: Any
    latest: Any
    settled: Any
    pending: list[_PendingEdit] = field(default_factory=list)
    # The calls that may run again, although `settled` may include their edits.
    included_calls: set[str] = field(default_factory=set)
    # Whether a call that is not a step may have edited the value. A replay makes that call's edits again.
    has_unrecorded_author: bool = False

    def add(self, edit: Edit, authors: Set[str]) -> None:
        self.latest = edit.after
        self.pending.append(_PendingEdit(authors, edit.before, edit.after))

    def authors(self) -> set[str]:
        return {author for edit in self.pending for author in edit.authors}

    def settle(self, calls: Set[str]) -> None:
        """Moves the edits of these calls into `settled`, without the edits of other calls if that is possible."""
        own_edits = [edit for edit in self.pending if edit.authors & calls]
        other_edits = [edit for edit in self.pending if not edit.authors & calls]
        if not own_edits:
            return

        value = self.settled if other_edits else _INSEPARABLE
        for edit in own_edits:
            if value is not _INSEPARABLE:
                value = self._repeat(edit, value)

        if value is _INSEPARABLE:
            self.included_calls |= self.authors()
            self.settled = self.latest
            self.pending = []
        else:
            self.included_calls.update(*(edit.authors for edit in own_edits))
            self.settled = value
            self.pending = other_edits

    def is_repeatable(self) -> bool:
        """Returns whether making the edits a second time would leave the value as it is, as in a set."""
        return self.key is CONTENT and isinstance(self.settled, set)

    def _repeat(self, edit: _PendingEdit, value: Any) -> Any:
        """Returns what the edit would have made of another value, or `_INSEPARABLE` if that is unknown."""
        _, before, after = edit
        if before is value:
            return after
        if self.key is CONTENT and isinstance(after, set):
            return (value - (before - after)) | (after - before)
        if _is_extension(before, after) and type(value) is type(after):
            return value + after[len(before) :]
        if _is_number(before) and _is_number(after):
            # A missing counter, as in `counts.get(name, 0) + 1`, starts at zero.
            base = 0 if value is MISSING else value
            is_addable = _is_number(base) and (type(base) is int or type(base) is type(after))
            return base + (after - before) if is_addable and type(before) is type(after) else _INSEPARABLE
        return after if _is_overwritten(before, after) else _INSEPARABLE


def _is_overwritten(before: Any, after: Any) -> bool:
    if isinstance(after, str):
        return not (isinstance(before, str) and before in after)
    return after is None or isinstance(after, bool | enum.Enum)


def _is_extension(before: Any, after: Any) -> bool:
    if type(before) is not type(after) or not isinstance(after, list | tuple | str):
        return False
    if isinstance(after, str):
        return after.startswith(before)
    return len(before) <= len(after) and all(map(operator.is_, before, after))


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float | Decimal) and not isinstance(value, bool | enum.Enum)
