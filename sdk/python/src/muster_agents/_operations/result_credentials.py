"""Recognizes a credential in a step's result.

A result is ordinary data, so only unmistakable credentials count. Every step pays for the search, so it covers
only the beginning of a large result.
"""

import itertools
import re

_VALUES_MAX = 200
_CHARS_MAX = 200
_CREDENTIAL_NAME = re.compile(r"((access|refresh)[-_]?token|(api|secret|private)[-_]?key|password)$", re.I)
# Matches the beginning of an `Authorization` header or of a JSON Web Token.
_CREDENTIAL_TEXT = re.compile(r"Bearer \S|eyJ[\w-]{10,}\.eyJ")
_LONG_WORD = re.compile(r"[\w+/=.-]{20,}", re.ASCII)


def contains_credential(result: object) -> bool:
    """`result` must be JSON."""
    pending: list[tuple[str, object]] = [("", result)]
    for name, value in pending:
        room = _VALUES_MAX - len(pending)
        if isinstance(value, dict):
            pending += itertools.islice(value.items(), room)
        elif isinstance(value, list):
            pending += [("", item) for item in value[:room]]
        elif isinstance(value, str) and _is_credential(name[-_CHARS_MAX:], value[:_CHARS_MAX]):
            return True
    return False


def _is_credential(name: str, text: str) -> bool:
    if not _CREDENTIAL_NAME.search(name) and not _CREDENTIAL_TEXT.match(text):
        return False
    # A placeholder or a message has no long word with a digit.
    return any(re.search(r"\d", word) for word in _LONG_WORD.findall(text))
