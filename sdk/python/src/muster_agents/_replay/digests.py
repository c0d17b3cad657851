"""Hashes a step's arguments, so that a replay can match the step to its record. The arguments can be of any
type.

The hash is called a *digest*. If some arguments are too large or cannot be compared, the digest is called
*partial*, and starts with `PARTIAL_PREFIX`. File URLs are hashed without their signatures, because the
signatures differ in each replay.
"""

import dataclasses
import enum
import hashlib
import inspect
import itertools
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress

from .._shared.encoding import SCALARS, field_names, is_model
from .._shared.file_values import without_signatures
from .._shared.values import Object
from .record_matching import PARTIAL_PREFIX
from .thrown import Omitted

# An agent passes its whole history to every step. Without these limits, the total cost of hashing would grow
# with the square of the history's length.
_VALUES_MAX = 500
_CHARS_MAX = 64 * 1024
_CAPTURED_VARIABLES_MAX = 16


class _ArgumentDescriber:
    """Builds the text that is hashed, and tracks whether that text covers all of the arguments."""

    def __init__(self, replacement: tuple[str, str] | None = None) -> None:
        self.is_complete = True
        self._replacement = replacement
        self._value_count = 0
        self._char_count = 0

    def describe(self, value: object) -> str:
        self._value_count += 1
        if issubclass(type(value), Omitted):
            return self._mark_partial()
        if isinstance(value, str | bytes):
            return self._describe_text(without_signatures(value) if isinstance(value, str) else value)
        if value is None or isinstance(value, int | float | enum.Enum):
            return repr(value)
        if isinstance(value, SCALARS):
            return self._describe_text(str(value))
        if isinstance(value, list | tuple):
            return self._describe_list(value, value)
        # A set that exceeds the limit cannot be cut short as a list is. Its iteration order differs between
        # processes, so a replay would hash different items. A set is therefore included only if all of it
        # fits.
        if isinstance(value, set | frozenset) and len(value) < _VALUES_MAX - self._value_count:
            return f"{{{sorted(map(self.describe, value))}}}"
        if isinstance(value, dict):
            return self._describe_fields(value)
        if is_model(type(value)):
            return self._describe_fields(vars(value))

        if dataclasses.is_dataclass(value) and not isinstance(value, type):
            return self._describe_fields({name: getattr(value, name, None) for name in field_names(value)})
        return self._mark_partial()

    def _mark_partial(self) -> str:
        self.is_complete = False
        return PARTIAL_PREFIX

    def _describe_text(self, text: str | bytes) -> str:
        if self._replacement:
            old, new = self._replacement
            text = (
                text.replace(old, new) if isinstance(text, str) else text.replace(old.encode(), new.encode())
            )

        prefix = text[: max(0, _CHARS_MAX - self._char_count)]
        self._char_count += len(prefix)
        suffix = self._mark_partial() if len(prefix) < len(text) else ""
        return f"{len(text)}:{prefix!a}{suffix}"

    def _describe_fields(self, fields: Object) -> str:
        names = sorted(fields, key=str) if len(fields) < _VALUES_MAX else fields
        names_and_values = (item for name in names for item in (name, fields[name]))
        return f"{{{self._describe_list(names_and_values, fields)}}}"

    def _describe_list(self, items: Iterable[object], collection: Collection[object]) -> str:
        descriptions: list[str] = []
        for item in items:
            if self._value_count >= _VALUES_MAX:
                return f"[{len(collection)}:{','.join(descriptions)}{self._mark_partial()}]"
            descriptions.append(self.describe(item))
        return f"[{','.join(descriptions)}]"


def digest_of_arguments(
    args: tuple[object, ...], kwargs: Object, replacement: tuple[str, str] | None = None
) -> str:
    """With a `replacement`, the arguments are hashed as if they contained its second text in place of its first."""
    if not args and not kwargs:
        return PARTIAL_PREFIX
    describer = _ArgumentDescriber(replacement)
    try:
        description = describer.describe([args, kwargs])
    except RecursionError:
        return PARTIAL_PREFIX
    prefix = "" if describer.is_complete else PARTIAL_PREFIX
    return prefix + hashlib.sha256(description.encode()).hexdigest()[:24]


def _captured_variables(function: object) -> Iterator[tuple[str, object]]:
    if inspect.ismethod(function):
        yield "self", function.__self__
        function = function.__func__
    if not inspect.isfunction(function):
        return

    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        # A cell is empty until its variable has been assigned.
        with suppress(ValueError):
            yield name, cell.cell_contents
    for index, default in enumerate(function.__defaults__ or ()):
        yield str(index), default
    yield from (function.__kwdefaults__ or {}).items()


def digests_of_captured(function: object) -> dict[str, str]:
    """Returns a short digest for each comparable value that a function can use besides its arguments."""
    digests: dict[str, str] = {}
    for name, value in itertools.islice(_captured_variables(function), _CAPTURED_VARIABLES_MAX):
        # The value may be nested too deeply, or another thread may be changing it.
        with suppress(Exception):
            if (description := _ArgumentDescriber().describe(value)) != PARTIAL_PREFIX:
                digests[name] = hashlib.sha256(description.encode()).hexdigest()[:12]
    return digests
