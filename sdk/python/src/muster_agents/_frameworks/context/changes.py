"""The recorded form of a change to a context, and the paths that lead to a changed value."""

import enum
import hashlib
import itertools
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, TypedDict

from ..._replay.records import RecordChanges
from ..._replay.results import DeclaredType, decode_result, encode_result
from ..._shared.encoding import SCALARS
from ..._shared.errors import Fatal
from .members import CELL_VALUE, CONTENT, MISSING, Inspector, Members, attributes_of, children_in, is_private
from .opaque import STATE, Checksum, can_write_state
from .slots import Slot

# One object may be reachable by several paths. A change to it is recorded once for each path, because in a
# replay each path may lead to a separate copy. The limit keeps a cycle from causing an endless loop.
_PATHS_MAX = 8

VARIABLE = "variable "
"""Begins the name of a root that is one of the handler's variables."""


class Root(NamedTuple):
    value: Any
    # What a replay does if the data in this root differs from what the recorded call started with. For any
    # other object, it always warns, because the object may be a client that has merely counted its requests.
    on_mismatch: Literal["overwrite", "fail", "warn"]
    # The `id()` of each object that must not be recorded, even if this root leads to it.
    excluded: Container[int] = ()


Roots = Mapping[str, Root]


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
    # Whether the path leads only through data.
    is_data: bool
    # Whether a correct program may do without the change, so that a replay which lacks it only warns.
    is_optional: bool
    # Why the new value was not stored, if it was not.
    loss: str
    # Whether the loss may be no real change, so that its warning does not stop a strict worker.
    is_doubtful: bool
    # Whether the stored value may include an edit by the handler, which a replay then makes a second time.
    is_contested: bool
    # The calls that may run again, although the value may include their edits.
    includes: list[str]


@dataclass(frozen=True)
class Route:
    """One way from a root to an object."""

    path: tuple[Any, ...]
    value: Any
    is_data: bool
    is_private: bool = False

    def to(self, key: Any, value: Any, inspector: Inspector) -> "Route":
        has_private_key = is_private(key) and not isinstance(self.value, dict)
        stays_data = self.is_data and not has_private_key and inspector.is_data(self.value)
        return Route((*self.path, key), value, stays_data, self.is_private or has_private_key)

    @property
    def is_variable(self) -> bool:
        return bool(self.path[0].startswith(VARIABLE))

    @property
    def label(self) -> str:
        return ".".join(str(key) for key in self.path if key not in (CONTENT, CELL_VALUE, STATE))


def routes_from(
    name: str, root: Root, inspector: Inspector, members_of: Callable[[Any], Members | None]
) -> Iterator[Route]:
    """Yields the routes to all tracked objects. An object comes before the objects inside it."""
    visits: Counter[int] = Counter()
    pending = [Route((name,), root.value, root.on_mismatch != "warn")]
    for route in pending:
        if visits[id(route.value)] >= _PATHS_MAX:
            continue
        visits[id(route.value)] += 1
        yield route

        for key, child in children_in(members_of(route.value) or {}).items():
            if members_of(child) is not None and id(child) not in root.excluded:
                pending.append(route.to(key, child, inspector))


class Codec:
    """Encodes values like the results of steps, and also the application's own objects."""

    def __init__(self, inspector: Inspector) -> None:
        def stored_attributes(value: Any) -> Members | None:
            is_stored = inspector.is_application_class(type(value)) and not inspector.is_shared(value)
            return attributes_of(value) if is_stored else None

        self._declared = DeclaredType(is_exact=True, stored_attributes=stored_attributes)

    def encode(self, value: Any) -> RecordChanges:
        return encode_result("a value", value, self._declared)

    def decode(self, encoded: RecordChanges) -> Any:
        return decode_result(encoded, self._declared)

    def describe(self, slot: Slot, route: Route) -> Change:
        """Returns the fields that say where and how a slot has changed. Raises `Fatal` if it cannot be stored."""
        if slot.key == STATE and not can_write_state(slot.owner, slot.first, slot.settled):
            raise Fatal("a replay cannot write this container")

        change: Change = {"path": self.encode(list(route.path)), "before": outline(slot.first)}
        if slot.key is not CONTENT:
            change["key"] = self.encode(slot.key)
            if slot.settled is not MISSING:
                change["value"] = self.encode(slot.settled)
        elif isinstance(slot.settled, set):
            change["value"] = self.encode(slot.settled)
        else:
            pairs = zip(slot.first, slot.settled, strict=False)
            start = len(list(itertools.takewhile(lambda pair: pair[0] is pair[1], pairs)))
            change["start"] = start
            change["value"] = self.encode(slot.settled[start:])
        return change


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
    if value is None or isinstance(value, (str, bytes, int, float, enum.Enum, Checksum, *SCALARS)):
        return ascii(value)
    return "-" if value is MISSING else "?"
