"""Replays the runs of the OpenAI Agents SDK that have records of format 0 or 1.

A run that began in a checkpoint recorded only model requests and function tools. Its replay must not add steps for
anything else. It also had no memory, no record of its context and no checks of its options.

Up to 80a154e, a step's result has the step's `changes` to the run's context. A change is `[action, path, value]`. The
path leads through attributes, keys and indexes. The actions are:

    set      puts the value there
    delete   removes the attribute or key
    tail     replaces a list's items from the path's last index on
"""

from typing import Any

from .._replay.records import Records
from .._shared.errors import library_fatal
from .._shared.values import Object
from .checkpoint import is_from_checkpoint


def began_in_checkpoint(records: Records) -> bool:
    return any(record["kind"] == "step" and is_from_checkpoint(record) for record in records.all())


def began_as_one_step(records: Records, key: str) -> bool:
    """Returns whether a checkpoint has the tool call with this key, without the requests of the agent that it runs."""
    inside = records.children_of(key)
    return bool(inside) and all(record["name"] != "model" for record in inside)


def apply_changes(name: str, recorded: Object, context: Any) -> None:
    """Applies the `changes` in the result of the step `name`. Raises `Fatal` if they do not fit the context."""
    # 0.2.0 wrote a second copy of the changes that are in the record's state.
    if "is_tracked" in recorded:
        return

    for change in recorded.get("changes", []):
        try:
            _apply(context, change)
        except (AttributeError, LookupError, TypeError, ValueError) as error:
            path = ".".join(map(str, change[1]))
            raise library_fatal(
                f"step {name!r} changed the context's {path} in an earlier attempt. The replay "
                "cannot repeat the change, because the context no longer has that field. Create the context "
                "with the same structure in every attempt"
            ) from error


def _apply(context: Any, change: list[Any]) -> None:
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
