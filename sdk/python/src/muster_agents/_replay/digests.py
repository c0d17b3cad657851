"""Hashes a step's arguments, so that a replay can match the step to its record. The arguments can be of any
type.
"""

import dataclasses
import enum
import hashlib
from collections.abc import Collection, Iterable

from .._shared.encoding import SCALARS, is_model
from .._shared.file_values import without_signatures
from .._shared.values import Object
from .namesakes import PARTIAL

# An agent passes its whole history to every step. Without these limits, the total cost of hashing would grow
# with the square of the history's length.
_VALUES_MAX = 500
_CHARS_MAX = 64 * 1024


class _Reader:
    """Builds the text that is hashed, and tracks whether that text covers all of the arguments."""

    def __init__(self) -> None:
        self.is_whole = True
        self._values = 0
        self._chars = 0

    def describe(self, value: object) -> str:
        self._values += 1
        if isinstance(value, str | bytes):
            return self._text(without_signatures(value) if isinstance(value, str) else value)
        if value is None or isinstance(value, int | float | enum.Enum):
            return repr(value)
        if isinstance(value, SCALARS):
            return self._text(str(value))
        if isinstance(value, list | tuple):
            return self._list(value, value)
        # The iteration order of a set differs between processes, so a set can only be compared if all of it
        # is read.
        if isinstance(value, set | frozenset) and len(value) < _VALUES_MAX - self._values:
            return f"{{{sorted(map(self.describe, value))}}}"
        if isinstance(value, dict):
            return self._fields(value)
        if is_model(type(value)):
            return self._fields(vars(value))

        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return self._fields(
                {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
            )
        return self._unknown()

    def _unknown(self) -> str:
        self.is_whole = False
        return PARTIAL

    def _text(self, whole: str | bytes) -> str:
        read = whole[: max(0, _CHARS_MAX - self._chars)]
        self._chars += len(read)
        suffix = self._unknown() if len(read) < len(whole) else ""
        return f"{len(whole)}:{read!a}{suffix}"

    def _fields(self, fields: Object) -> str:
        names = sorted(fields, key=str) if len(fields) < _VALUES_MAX else fields
        names_and_values = (item for name in names for item in (name, fields[name]))
        return f"{{{self._list(names_and_values, fields)}}}"

    def _list(self, items: Iterable[object], whole: Collection[object]) -> str:
        read: list[str] = []
        for item in items:
            if self._values >= _VALUES_MAX:
                return f"[{len(whole)}:{','.join(read)}{self._unknown()}]"
            read.append(self.describe(item))
        return f"[{','.join(read)}]"


def digest_of_arguments(args: tuple[object, ...], kwargs: Object) -> str:
    if not args and not kwargs:
        return PARTIAL
    reader = _Reader()
    try:
        described = reader.describe([args, kwargs])
    except RecursionError:
        return PARTIAL
    prefix = "" if reader.is_whole else PARTIAL
    return prefix + hashlib.sha256(described.encode()).hexdigest()[:24]
