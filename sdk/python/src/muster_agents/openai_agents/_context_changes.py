"""Repeats the changes to a run's context that an older release has recorded in a step's result.

A change is `[action, path, value]`. The path leads through attributes, keys and indexes. The actions are:

    set      puts the value there
    delete   removes the attribute or key
    tail     replaces a list's items from the path's last index on
"""

from typing import Any

Change = list[Any]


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
