"""Removes the fields of a typed output that its type does not declare.

A handler may return a dict or a subclass with more fields than the declared type. The library cannot send the
validated value instead, because each caller runs the type's validators itself.
"""

from collections.abc import Callable
from typing import Any

from .codecs import Codec
from .shapes import ShapeMismatch


def without_undeclared_fields(codec: Codec, encoded: Any) -> Any:
    """Returns the JSON to send. Raises `ShapeMismatch` if `encoded` is invalid."""
    if not codec.schema:
        codec.read(encoded)
        return encoded

    def normalized(value: Any) -> Any:
        return codec.write(codec.read(value))

    declared = normalized(encoded)
    dropped_paths: set[str] = set()

    def drop_any(path: str) -> bool:
        dropped_paths.add(path)
        return True

    # A field may be an alias of a declared one. The type ignores a field only if it has the same result without it.
    def has_same_result(candidate: Any) -> bool:
        try:
            return _agrees(declared, normalized(candidate), normalized(encoded))
        except ShapeMismatch:
            return False

    reduced = _without_dropped_fields(encoded, declared, "", drop_any)
    if not dropped_paths or has_same_result(reduced):
        return reduced

    output = encoded
    for dropped_path in sorted(dropped_paths):
        candidate = _without_dropped_fields(output, declared, "", {dropped_path}.__contains__)
        if has_same_result(candidate):
            output = candidate
    return output


def _agrees(before: Any, value: Any, after: Any) -> bool:
    """Returns whether `value` equals `before`, wherever `after` does too.

    `before` and `after` come from the same JSON, so they differ only in values such as a random default.
    """
    if before == after:
        return bool(before == value)
    if isinstance(before, dict) and isinstance(after, dict):
        return isinstance(value, dict) and all(
            _agrees(item, value.get(name), after.get(name)) for name, item in before.items()
        )
    if isinstance(before, list) and isinstance(after, list):
        return isinstance(value, list) and all(map(_agrees, before, value, after))
    return True


def _without_dropped_fields(encoded: Any, declared: Any, path: str, may_drop: Callable[[str], bool]) -> Any:
    """Returns a copy of `encoded` without the fields that `declared` lacks, and whose paths `may_drop` accepts."""
    if isinstance(encoded, list) and isinstance(declared, list) and len(encoded) == len(declared):
        pairs = zip(encoded, declared, strict=True)
        return [_without_dropped_fields(item, other, f"{path}[]", may_drop) for item, other in pairs]
    if not isinstance(encoded, dict) or not isinstance(declared, dict):
        return encoded

    kept = {}
    for name, value in encoded.items():
        if name in declared:
            kept[name] = _without_dropped_fields(value, declared[name], f"{path}.{name}", may_drop)
        elif not may_drop(f"{path}.{name}"):
            kept[name] = value
    return kept
