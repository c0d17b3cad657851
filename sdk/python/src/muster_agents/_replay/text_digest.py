"""Computes the digest of a growing text without reading all of it each time.

A *digest* is a shortened SHA-256 hash. The signatures of file URLs are not hashed, because they differ in
each replay.
"""

import hashlib
import json

from .._shared.file_values import without_signatures

_UNHASHED_PIECES_MAX = 1_000


def _quoted(text: str) -> bytes:
    return without_signatures(json.dumps(text)).encode()


class TextDigest:
    def __init__(self) -> None:
        self._hash = hashlib.sha256(b'"')
        self._unhashed: list[str] = []
        self._length = 0

    def add(self, text: str) -> None:
        self._unhashed.append(text)
        self._length += len(text)
        if len(self._unhashed) > _UNHASHED_PIECES_MAX:
            self.current()

    def current(self) -> tuple[int, str]:
        """Returns the length of the text, and what `digest` returns for it."""
        text = "".join(self._unhashed)
        # A URL's signature must not be hashed, and the last word may be the beginning of a signed URL. Every
        # URL starts with the "h" of "http". So if the last word contains an "h", leave everything from that
        # "h" onward in `_unhashed` until the next call.
        start = text.find("h", text.rfind(" ") + 1)
        end = len(text) if start == -1 else start
        # The slices remove the JSON quotes, so that the pieces add up to one JSON string.
        self._hash.update(_quoted(text[:end])[1:-1])
        self._unhashed = [text[end:]]
        full_hash = self._hash.copy()
        full_hash.update(_quoted(text[end:])[1:])
        return self._length, full_hash.hexdigest()[:24]
