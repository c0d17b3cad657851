"""The recorded form of a change to a context, and the paths that lead to a changed value."""

import enum
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

from ..._replay.records import RecordChanges
from ..._replay.results import DeclaredType, decode_result, encode_result
from ..._shared.encoding import SCALARS
from ..._shared.errors import library_fatal
from .members import (
    CELL_VALUE,
    CHECKSUM,
    COLLECTIONS,
    CONTENT,
    MISSING,
    Inspector,
    Members,
    children_in,
    data_members,
    fields_of,
    is_computed,
    is_private,
)
from .slots import Slot

# One object may be reachable by several paths. A change to it is recorded once for each path, because in a
# replay each path may lead to a separate copy. The limit keeps a cycle from causing an endless loop.
_PATHS_MAX = 8
_EXACT = DeclaredType(is_exact=True)


class Roots(NamedTuple):
    """The objects that a call can change, by name."""

    contexts: Mapping[str, Any]
    # Nothing in these objects is stored.
    captured: Mapping[str, Any]

    def by_name(self) -> dict[str, Any]:
        return {**self.contexts, **self.captured}


class Change(TypedDict, total=False):
    # The path to the changed object, as text for messages and in encoded form. The first item names a root.
    label: str
    path: RecordChanges
    # For a list or set, its items from the index `start` on. For other objects, the encoded member's key, and
    # its value unless it was deleted.
    start: int
    key: RecordChanges
    value: RecordChanges
    # The `outline` of the value that the change replaces.
    before: str
    # Why the new value was not stored, if it was not.
    loss: str
    # The calls that may run again, although the value may include their edits.
    includes: list[str]


@dataclass(frozen=True)
class Route:
    """One way from a root to an object. `values` has the objects along the way, and ends with that object."""

    path: tuple[Any, ...]
    values: tuple[Any, ...]
    # Whether the way leads only through a context's data.
    is_data: bool
    # How much of the path may be stored. The keys in a collection that is not stored may be secret too.
    public_length: int = 1

    def to(self, key: Any, value: Any, inspector: Inspector) -> "Route":
        owner = self.values[-1]
        is_collection = isinstance(owner, COLLECTIONS)
        is_data = self.is_data and inspector.is_data(owner) and (is_collection or not is_private(key))
        is_public = self.public_length == len(self.path) and (is_data or not is_collection)
        return Route((*self.path, key), (*self.values, value), is_data, self.public_length + is_public)

    @property
    def label(self) -> str:
        keys = [key for key in self.path[: self.public_length] if key not in (CONTENT, CHECKSUM)]
        if CELL_VALUE in keys:
            # The name of a captured variable says more than the names of the functions before it.
            keys = [key for key in keys[keys.index(CELL_VALUE) - 1 :] if key != CELL_VALUE]
        return ".".join(map(str, keys))


def routes_from(
    root: Route, inspector: Inspector, members_of: Callable[[Any], Members | None]
) -> Iterator[Route]:
    """Yields the routes to all compared objects. An object comes before the objects inside it."""
    visits: Counter[int] = Counter()
    pending = [root]
    for route in pending:
        value = route.values[-1]
        if visits[id(value)] >= _PATHS_MAX:
            continue
        visits[id(value)] += 1
        yield route

        for key, child in children_in(members_of(value) or {}).items():
            if members_of(child) is not None:
                pending.append(route.to(key, child, inspector))


def encode(value: Any) -> RecordChanges:
    return encode_result("a value", value, _EXACT)


def decode(encoded: RecordChanges) -> Any:
    return decode_result(encoded, _EXACT)


def describe(slot: Slot, route: Route, inspector: Inspector) -> Change:
    """Returns the fields that say where and how a slot has changed. Raises `Fatal` if it cannot be stored."""
    change: Change = {"path": encode(list(route.path)), "before": outline(slot.first)}
    value = slot.settled
    if slot.key is not CONTENT:
        change["key"] = encode(slot.key)
    elif isinstance(value, list):
        pairs = zip(slot.first, value, strict=False)
        change["start"] = len(list(itertools.takewhile(lambda pair: pair[0] is pair[1], pairs)))
        value = value[change["start"] :]

    if value is not MISSING:
        change["value"] = encode(value)
        _reject_hidden_fields(value, inspector)
    return change


def _reject_hidden_fields(value: Any, inspector: Inspector) -> None:
    """A dataclass or a model is encoded with all its fields, also those that the application keeps to itself."""
    if (members := data_members(value)) is None:
        return
    if inspector.is_own(value) and not isinstance(value, COLLECTIONS):
        for name, item in fields_of(value).items():
            if name not in members and item and not is_computed(value, name):
                raise library_fatal(f"the field {name!r} is private")
    for child in children_in(members).values():
        _reject_hidden_fields(child, inspector)


def outline(value: Any) -> str:
    """Returns a digest of a value that ignores what is inside its items, because those may have changed since."""
    if isinstance(value, list):
        text = ",".join(map(_outline_of_item, value))
    elif isinstance(value, set):
        text = ",".join(sorted(map(_outline_of_item, value)))
    else:
        text = _outline_of_item(value)
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _outline_of_item(value: Any) -> str:
    if value is None or isinstance(value, (str, bytes, int, float, enum.Enum, *SCALARS)):
        return ascii(value)
    return "-" if value is MISSING else "?"
