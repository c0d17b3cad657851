"""Deduplicates the serialized values in a graph's checkpoints. This module does no I/O.

A checkpoint contains the full value of each channel that has changed, such as all messages so far. This
module stores a value as a tree of *pieces*, whose ids are their hashes. A piece is either some bytes in
base64, or the ids of two consecutive pieces. A list is stored as its earlier items followed by its last item,
so a longer list only needs new pieces for its new items.
"""

import base64
import functools
import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress

import ormsgpack

_LEAF_BYTES_MAX = 2048
# Smaller items share a piece, because their ids would be longer than the items themselves.
_ITEM_BYTES_MIN = 128
_GROUP_BYTES_MAX = 1024
# The header size of a msgpack extension, by its first byte. LangGraph wraps an object's fields in an extension.
_EXTENSION_HEADER_BYTES = {0xC7: 3, 0xC8: 4, 0xC9: 6}


class Pieces:
    def __init__(self) -> None:
        self._by_id: dict[str, str] = {}
        # Maps the hash of a byte string to its piece id, so that the same bytes are split into pieces only
        # once.
        self._id_by_hash: dict[bytes, str] = {}
        self._added: list[str] = []
        self._taken_count = 0

    def load(self, pieces: Iterable[str]) -> None:
        """Adds pieces that are already stored."""
        self._by_id.update((_id_of(piece), piece) for piece in pieces)

    def add(self, data: bytes, is_msgpack: bool) -> str:
        """Stores the bytes, and returns the id to pass to `read`."""
        key = hashlib.sha256(data).digest()
        if key not in self._id_by_hash:
            self._id_by_hash[key] = self._split(data, is_msgpack)
        return self._id_by_hash[key]

    def read(self, id: str) -> bytes:
        leaves = []
        pending = [id]
        while pending:
            piece = self._by_id[pending.pop()]
            if " " in piece:
                pending += reversed(piece.split())
            else:
                leaves.append(base64.b64decode(piece))
        return b"".join(leaves)

    def take_added(self) -> list[str]:
        """Returns the pieces that are new since the last call."""
        added = self._added[self._taken_count :]
        self._taken_count += len(added)
        return added

    def needed_by(self, ids: Iterable[str]) -> list[str]:
        """Returns the pieces that are needed to read the values with these ids.

        The pieces are sorted oldest first, so that each turn's saved state begins with the same bytes as the
        previous one.
        """
        needed = set()
        pending = list(ids)
        while pending:
            if (id := pending.pop()) not in needed:
                needed.add(id)
                if " " in self._by_id[id]:
                    pending += self._by_id[id].split()
        return [piece for id, piece in self._by_id.items() if id in needed]

    def _split(self, data: bytes, is_msgpack: bool) -> str:
        if len(data) <= _LEAF_BYTES_MAX:
            return self._put(base64.b64encode(data).decode())
        items = _items_of(data) if is_msgpack else []
        if not items or not data.endswith(b"".join(items)):
            items = _slices_of(data)
            is_msgpack = False
        # The header contains the list's length, so it changes whenever the list grows. Join the items first
        # and add the header last, so that the pieces for the earlier items stay the same.
        header = data[: len(data) - sum(map(len, items))]
        body = functools.reduce(self._join, (self.add(item, is_msgpack) for item in _grouped(items)))
        return self._join(self.add(header, False), body)

    def _join(self, first: str, second: str) -> str:
        return self._put(f"{first} {second}")

    def _put(self, piece: str) -> str:
        id = _id_of(piece)
        if id not in self._by_id:
            # Append to `_added` first. Another thread may refer to the piece as soon as it is in `_by_id`.
            self._added.append(piece)
            self._by_id[id] = piece
        return id


def _id_of(piece: str) -> str:
    return hashlib.sha256(piece.encode()).hexdigest()[:24]


def _items_of(packed: bytes) -> list[bytes]:
    """Splits the body of a msgpack value into its items."""
    if header_bytes := _EXTENSION_HEADER_BYTES.get(packed[0]):
        return [packed[header_bytes:]]

    pack = functools.partial(ormsgpack.packb, option=ormsgpack.OPT_NON_STR_KEYS)
    with suppress(ormsgpack.MsgpackDecodeError, ormsgpack.MsgpackEncodeError):
        match ormsgpack.unpackb(packed, ext_hook=ormsgpack.Ext, option=ormsgpack.OPT_NON_STR_KEYS):
            case list(items):
                return list(map(pack, items))
            case dict(fields):
                return [pack(item) for pair in fields.items() for item in pair]
            case str(text):
                return _slices_of(text.encode())
    return []


def _slices_of(data: bytes) -> list[bytes]:
    return [data[start : start + _LEAF_BYTES_MAX] for start in range(0, len(data), _LEAF_BYTES_MAX)]


def _grouped(items: list[bytes]) -> Iterator[bytes]:
    group = b""
    for item in items:
        is_small = len(item) < _ITEM_BYTES_MIN
        if group and (not is_small or len(group) >= _GROUP_BYTES_MAX):
            yield group
            group = b""
        if is_small:
            group += item
        else:
            yield item
    if group:
        yield group
