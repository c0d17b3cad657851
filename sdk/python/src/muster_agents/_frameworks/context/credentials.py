"""Recognizes credentials among the values that a call has changed, so that they are not sent to the server.

A client may refresh its token while a tool uses it. The application has never asked to store that token.
"""

import re
from collections.abc import Iterable, Iterator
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
# These tokens are positions in a list, or identify a request.
_HARMLESS_TOKEN_NAME = re.compile(
    r"(page|paging|pagination|next|continuation|cursor|sync|idempotency)[-_]?token"
)
_PASSWORD_NAME = re.compile(r"(passw(or)?d|passphrase)$")


def has_credential(path: Iterable[Any], value: Any, is_private: bool, inspector: Inspector) -> bool:
    """`path` leads to the value. In a private attribute, any text that looks generated counts as a credential."""
    for text, credential_name in _texts_in(path, value, inspector):
        if not isinstance(text, str):
            if credential_name or is_private:
                return True
        elif (
            (text and credential_name)
            or _CREDENTIAL_TEXT.match(text)
            or (is_private and _looks_generated(text))
        ):
            return True
    return False


def has_certain_credential(path: Iterable[Any], value: Any, inspector: Inspector) -> bool:
    """A name is not enough here, because ordinary data has fields such as `auth_status` and `next_page_token`."""
    for text, credential_name in _texts_in(path, value, inspector):
        if not isinstance(text, str) or not text or _HARMLESS_TOKEN_NAME.search(credential_name):
            continue
        if _PASSWORD_NAME.search(credential_name):
            return True
        if _looks_generated(text) and (credential_name or _CREDENTIAL_TEXT.match(text)):
            return True
    return False


def _texts_in(
    path: Iterable[Any], value: Any, inspector: Inspector
) -> Iterator[tuple[str | bytes | bytearray, str]]:
    """Yields each text with the innermost name of a credential that leads to it, or else with an empty name."""
    outer_name = ""
    for key in path:
        outer_name = _credential_name(key) or outer_name

    pending = [(value, outer_name)]
    visited = set()
    for item, name in pending:
        if (id(item), name) in visited:
            continue
        visited.add((id(item), name))

        if isinstance(item, str | bytes | bytearray):
            yield item, name
        elif isinstance(item, set | frozenset):
            pending += [(child, name) for child in item]
        else:
            for key, child in children_in(inspector.members(item) or {}).items():
                pending.append((child, _credential_name(key) or name))


def _credential_name(key: Any) -> str:
    """Returns the key in snake case if it names a credential, and otherwise an empty string."""
    name = _WORD_BOUNDARY.sub("_", key).lower() if isinstance(key, str) else ""
    return name if _CREDENTIAL_NAME.search(name) else ""


def _looks_generated(text: str) -> bool:
    return any(re.search(r"\d", word) for word in _LONG_WORD.findall(text))
