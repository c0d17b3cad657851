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
from typing import Any, NamedTuple

from .summaries import has_summary, summary_of

STATE = "<opaque state>"
"""The key of the only member of an opaque container. That member is its bytes, or else a `Checksum`."""
READ_BYTES_MAX = 16 * 1024 * 1024
"""The most that is read of the containers in one context or variable."""

# Each step that changes a buffer stores the whole buffer.
_STORED_BYTES_MAX = 256 * 1024
_DATA_PACKAGES = ("numpy", "pandas")
# The usual size of one value in a data frame.
_CELL_BYTES = 8


class Checksum(NamedTuple):
    # This is None if the container is too large to read.
    value: int | None
    bytes_read: int


class _TooLargeError(Exception):
    pass


class _ChecksumFile:
    """A file that keeps only a checksum of what is written to it."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.checksum = 0
        self.size = 0

    def write(self, data: Any) -> None:
        content = data.raw() if isinstance(data, pickle.PickleBuffer) else data
        self.size += len(content)
        if self.size > self._bytes_max:
            raise _TooLargeError
        self.checksum = zlib.crc32(content, self.checksum)


def is_opaque_class(cls: type) -> bool:
    return is_container_class(cls) or has_summary(cls)


@functools.lru_cache(maxsize=1024)
def is_container_class(cls: type) -> bool:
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


def may_be_cache(container: Any) -> bool:
    """Returns whether a container may change by itself, as a cache or a client's cookie jar does."""
    is_plain = isinstance(container, bytearray | array.array | io.StringIO | io.BytesIO)
    return not is_plain and _package_of(container) not in _DATA_PACKAGES


def _package_of(value: Any) -> str:
    return type(value).__module__.partition(".")[0]


def state_of(container: Any, bytes_max: int) -> bytes | Checksum | None:
    """Returns None if the container cannot be pickled, which means that it is a client, such as that of Redis."""
    cls: type = type(container)
    if has_summary(cls):
        return None if (summary := summary_of(container)) is None else Checksum(summary, 0)

    # A file's pickle includes its position, which merely reading the file changes.
    if isinstance(container, io.StringIO | io.BytesIO):
        content = None if container.closed else container.getvalue()
        return Checksum(None, 0) if len(content or "") > bytes_max else _checksum_of(content, bytes_max)

    # Pickling may begin with a copy of all the data, so the limit is checked first.
    if _known_bytes(container) > bytes_max:
        return Checksum(None, 0)

    if is_buffer(container):
        with memoryview(container) as view:
            is_stored = view.nbytes <= _STORED_BYTES_MAX
            return view.tobytes() if is_stored else Checksum(zlib.crc32(view), view.nbytes)

    # Reading a data frame may merge the blocks that hold its columns, which would change its pickle.
    if _is_data_frame(container):
        container = [container.index, *container.items()]
    return _checksum_of(container, bytes_max)


def _is_data_frame(container: Any) -> bool:
    return _package_of(container) == "pandas" and type(container).__name__ == "DataFrame"


def _known_bytes(container: Any) -> int:
    """Returns a container's approximate size, or 0 if only reading the container would tell."""
    if isinstance(container, bytearray | array.array):
        return len(container) * getattr(container, "itemsize", 1)
    if _is_data_frame(container):
        return int(container.size) * _CELL_BYTES
    return getattr(container, "nbytes", 0) if _package_of(container) in _DATA_PACKAGES else 0


def _checksum_of(value: Any, bytes_max: int) -> Checksum | None:
    file = _ChecksumFile(bytes_max)
    try:
        pickle.Pickler(file, protocol=5).dump(value)
    except _TooLargeError:
        return Checksum(None, bytes_max)
    except Exception:
        return None
    return Checksum(file.checksum, file.size)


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
