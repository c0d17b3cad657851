"""Stores byte strings so that what they have in common is stored once. It does no I/O.

A checkpoint has the whole value of each channel that has changed, such as all messages so far. Here a value is a tree
of *pieces*, whose ids are their hashes. A piece is either some bytes in base64, or the ids of two pieces that follow
each other. A list is its earlier items followed by its last, so a longer list needs new pieces only for its new items.
"""

import base64
import functools
import hashlib
from collections.abc import Iterable, Iterator
from contextlib import suppress

import ormsgpack

_LEAF_BYTES_MAX = 2048
# Smaller items share a piece, since ids would be longer than they are.
_ITEM_BYTES_MIN = 128
_GROUP_BYTES_MAX = 1024
# By the first byte of a msgpack extension, in which LangGraph wraps the msgpack of an object's fields.
_EXTENSION_HEADER_BYTES = {0xC7: 3, 0xC8: 4, 0xC9: 6}


class Pieces:
    def __init__(self) -> None:
        self._by_id: dict[str, str] = {}
        # By the hash of some bytes, so that they are split only once.
        self._ids: dict[bytes, str] = {}
        self._added: list[str] = []
        self._taken = 0

    def load(self, pieces: Iterable[str]) -> None:
        """Takes pieces that are stored already."""
        self._by_id.update((_id_of(piece), piece) for piece in pieces)

    def add(self, data: bytes, is_msgpack: bool) -> str:
        """Returns the id by which `read` gives the bytes."""
        key = hashlib.sha256(data).digest()
        if key not in self._ids:
            self._ids[key] = self._split(data, is_msgpack)
        return self._ids[key]

    def read(self, id: str) -> bytes:
        leaves, pending = [], [id]
        while pending:
            piece = self._by_id[pending.pop()]
            if " " in piece:
                pending += reversed(piece.split())
            else:
                leaves.append(base64.b64decode(piece))
        return b"".join(leaves)

    def take_added(self) -> list[str]:
        """The pieces that are new since the last call."""
        added = self._added[self._taken :]
        self._taken += len(added)
        return added

    def needed_by(self, ids: Iterable[str]) -> list[str]:
        """Oldest first, so that a later state repeats this one's bytes."""
        needed, pending = set(), list(ids)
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
            items, is_msgpack = _slices_of(data), False
        # The header has the length, so it must not come before the items in their chain.
        header = data[: len(data) - sum(map(len, items))]
        body = functools.reduce(self._join, (self.add(item, is_msgpack) for item in _grouped(items)))
        return self._join(self.add(header, False), body)

    def _join(self, first: str, second: str) -> str:
        return self._put(f"{first} {second}")

    def _put(self, piece: str) -> str:
        id = _id_of(piece)
        if id not in self._by_id:
            # In this order, since another thread may refer to the piece as soon as it has an id.
            self._added.append(piece)
            self._by_id[id] = piece
        return id


def _id_of(piece: str) -> str:
    return hashlib.sha256(piece.encode()).hexdigest()[:24]


def _items_of(packed: bytes) -> list[bytes]:
    """What follows the header of a msgpack value, item by item."""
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
