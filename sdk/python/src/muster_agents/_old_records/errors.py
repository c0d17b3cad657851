"""Restores a step's exception that was stored as its `classes`, its `message` and its `attributes` in plain JSON."""

import json
from collections.abc import Callable, Iterable

from .._replay.thrown import Copy, restore_by_class, restore_error
from .._shared.errors import as_doubtful_copy


def restore_old_error(thrown: str, nearby: Iterable[object], on_gap: Callable[[], None]) -> Copy:
    """Like `restore_error`, for a record of format 0 or 1. Only those that 0.2.0 or later wrote have a `copy`."""
    stored = json.loads(thrown)
    if "copy" in stored:
        copy = restore_error(thrown, nearby, on_gap)
        return Copy(as_doubtful_copy(copy.error), copy.is_exact)
    return Copy(restore_by_class(stored, stored.get("attributes", {})), is_exact=False)
