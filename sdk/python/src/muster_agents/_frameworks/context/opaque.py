"""Reads the containers whose items are not Python objects, or whose attributes belong to a library.

A *buffer* is a `bytearray`, an `array.array` or a NumPy array of numbers. A replay can write its bytes back. Any
other container, such as a data frame, is only compared by a checksum of its pickle. The pickle is not stored,
because loading one from the server could run any code.
"""

import array
import functools
import io
import pickle
import zlib
from typing import Any

STATE = "<opaque state>"
"""The key of the only member of an opaque container. That member is its bytes, or else an `int` checksum."""

# Each step that changes a buffer stores the whole buffer.
_STORED_BYTES_MAX = 256 * 1024


class _Checksum:
    """A file that keeps only a checksum of what is written to it."""

    def __init__(self) -> None:
        self.value = 0

    def write(self, data: Any) -> None:
        self.value = zlib.crc32(data.raw() if isinstance(data, pickle.PickleBuffer) else data, self.value)


@functools.lru_cache(maxsize=1024)
def is_opaque_class(cls: type) -> bool:
    # A mapped file outlives the attempt, and may be far too large to read.
    if cls.__module__.startswith("muster_agents.") or cls.__name__ == "memmap":
        return False
    is_container = hasattr(cls, "__len__") and (hasattr(cls, "__setitem__") or hasattr(cls, "clear"))
    return is_container or issubclass(cls, io.StringIO | io.BytesIO)


def is_buffer(value: Any) -> bool:
    if isinstance(value, bytearray | array.array):
        return True
    is_numpy_array = (type(value).__module__, type(value).__name__) == ("numpy", "ndarray")
    return is_numpy_array and value.dtype.kind in "biufc" and value.size > 0 and value.flags.carray


def state_of(container: Any) -> bytes | int | None:
    """Returns None if the container cannot be pickled, which means that it is a client, such as that of Redis."""
    if is_buffer(container):
        with memoryview(container) as view:
            return view.tobytes() if view.nbytes <= _STORED_BYTES_MAX else zlib.crc32(view)

    # Reading a data frame may merge the blocks that hold its columns, which would change its pickle.
    if type(container).__module__.startswith("pandas") and type(container).__name__ == "DataFrame":
        container = [container.index, *container.items()]

    checksum = _Checksum()
    try:
        pickle.Pickler(checksum, protocol=5).dump(container)
    except Exception:
        return None
    return checksum.value


def can_write_state(container: Any, before: Any, after: Any) -> bool:
    if not isinstance(after, bytes):
        return False
    is_resizable = isinstance(container, bytearray | array.array)
    return is_resizable or (isinstance(before, bytes) and len(before) == len(after))


def write_state(buffer: Any, state: bytes) -> None:
    if isinstance(buffer, bytearray):
        buffer[:] = state
    elif isinstance(buffer, array.array):
        buffer[:] = array.array(buffer.typecode, state)
    else:
        memoryview(buffer).cast("B")[:] = state
