"""The format in which older releases record changes to a run's context, inside a step's result.

It is still read and written, because old and new workers may take turns at a task during an upgrade.

A change is `[action, path, value]`. The path leads through attributes, keys and indexes. The actions are:

    set      puts the value there
    delete   removes the attribute or key
    tail     replaces a list's items from the path's last index on
"""

from contextlib import suppress
from typing import Any

from .._frameworks.context import changes as tracked
from .._replay.results import decode_result
from .._shared.errors import Fatal

Change = list[Any]


def in_older_format(changes: list[tracked.Change]) -> list[Change]:
    """Converts the changes that an older release would have recorded too."""
    converted = []
    for change in changes:
        # An older release cannot store instances of plain classes, so decoding them fails here.
        with suppress(Fatal):
            if change["is_data"]:
                converted.append(_convert(change))
    return converted


def _convert(change: tracked.Change) -> Change:
    path = decode_result(change["path"])[1:]
    if "value" not in change:
        return ["delete", [*path, decode_result(change["key"])], None]

    value = decode_result(change["value"])
    if "start" in change:
        return ["tail", [*path, change["start"]], value]
    return ["set", [*path, decode_result(change["key"])] if "key" in change else path, value]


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
