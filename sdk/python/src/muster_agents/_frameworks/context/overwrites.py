"""Finds the counts and collections that a replay has replaced, although it began with other values.

The handler may have loaded such a value from a database, where someone else has changed it since the first
attempt. That change is then lost.
"""

from collections.abc import Hashable
from decimal import Decimal
from typing import Any

from ..._shared.warnings import WorkerWarning
from .changes import outline

# A larger number is probably a timestamp, which rightly differs in each attempt.
_COUNT_MAX = 1_000_000_000


class Overwrites:
    def __init__(self) -> None:
        # For each replaced value, the `outline` that the replay began with.
        self._found: dict[Hashable, tuple[str, WorkerWarning]] = {}

    def add(self, address: Hashable, present: Any, warning: WorkerWarning) -> None:
        """Call this before an unexpected value is replaced."""
        if _accumulates(present):
            self._found[address] = (outline(present), warning)

    def note_write(self, address: Hashable, value: Any) -> None:
        """Nothing is lost if the replay returns to the value, as it does if the tools themselves have saved it."""
        if address in self._found and self._found[address][0] == outline(value):
            del self._found[address]

    def take_warnings(self) -> list[WorkerWarning]:
        found, self._found = self._found, {}
        return [warning for _, warning in found.values()]


def _accumulates(value: Any) -> bool:
    """Returns whether a tool's change probably builds on the value, instead of simply replacing it."""
    if isinstance(value, int | float | Decimal) and not isinstance(value, bool):
        return Decimal(value).is_finite() and abs(Decimal(value)) < _COUNT_MAX
    return isinstance(value, list | set)
