"""Recognizes credentials among the values that a call has changed, so that they are not sent to the server.

A client may refresh its token while a tool uses it. The application has never asked to store that token.
"""

import re
from collections.abc import Iterable
from typing import Any

from .members import Inspector, children_in

_CREDENTIAL_NAME = re.compile(
    r"(token|secrets?|passw(or)?d|passphrase|credentials?|creds|auth|authorization|bearer|jwt|cookies?"
    r"|(api|access|private|signing)[-_]?key)(?![a-z])"
)
_WORD_BOUNDARY = re.compile(r"(?<=[a-z])(?=[A-Z])")
# Matches the beginning of an `Authorization` header or of a JSON Web Token.
_CREDENTIAL_TEXT = re.compile(r"Bearer |eyJ[\w-]{10}")
_LONG_WORD = re.compile(r"[\w+/=.-]{20,}", re.ASCII)


def has_credential(path: Iterable[Any], value: Any, is_private: bool, inspector: Inspector) -> bool:
    """`path` leads to the value. In a private attribute, any text that looks generated counts as a credential."""
    pending = [(value, any(map(_is_credential_name, path)))]
    visited = set()
    for item, has_credential_name in pending:
        if (id(item), has_credential_name) in visited:
            continue
        visited.add((id(item), has_credential_name))

        if isinstance(item, bytes | bytearray):
            if has_credential_name or is_private:
                return True
        elif isinstance(item, str):
            if item and has_credential_name:
                return True
            if _CREDENTIAL_TEXT.match(item) or (is_private and _looks_generated(item)):
                return True
        elif isinstance(item, set | frozenset):
            pending += [(child, has_credential_name) for child in item]
        else:
            for key, child in children_in(inspector.members(item) or {}).items():
                pending.append((child, has_credential_name or _is_credential_name(key)))
    return False


def _is_credential_name(name: Any) -> bool:
    return isinstance(name, str) and bool(_CREDENTIAL_NAME.search(_WORD_BOUNDARY.sub("_", name).lower()))


def _looks_generated(text: str) -> bool:
    return any(re.search(r"\d", word) for word in _LONG_WORD.findall(text))
