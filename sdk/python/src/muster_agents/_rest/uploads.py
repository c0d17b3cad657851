"""Turns the data to upload into content that has a known size and can be sent again after a failure."""

import asyncio
import functools
import io
import os
import stat
import tempfile
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import IO, Any

from .._shared.errors import InvalidRequest
from .._shared.threads import in_thread

FileData = (
    bytes
    | bytearray
    | memoryview
    | str
    | os.PathLike[str]
    | IO[bytes]
    | Iterable[bytes]
    | AsyncIterable[bytes]
)
"""The content of a file to upload.

A `str` is treated as the content itself. To upload a file from disk, pass a `Path`.
"""

_PIECE_BYTES = 256 * 1024


@dataclass
class UploadContent:
    file: IO[bytes]
    size: int

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yields the content in chunks, starting from the first byte on every call."""
        self.file.seek(0)
        remaining = self.size
        while remaining:
            piece = await asyncio.to_thread(self.file.read, min(remaining, _PIECE_BYTES))
            if not piece:
                raise InvalidRequest(
                    "the file became smaller during the upload: finish writing the file before you upload it",
                    "unreadable_file",
                )
            remaining -= len(piece)
            yield piece


def upload_name(data: FileData, name: str | None) -> str:
    if name:
        return name
    if isinstance(data, str):
        raise TypeError(
            "the file needs a name. To upload this string as the file's content, pass `name`. To upload a "
            "file from disk, pass a `Path` instead of a string"
        )
    path = data if isinstance(data, os.PathLike) else getattr(data, "name", None)
    return os.path.basename(path) if isinstance(path, str | os.PathLike) else "file"


@asynccontextmanager
async def open_content(data: FileData) -> AsyncIterator[UploadContent]:
    """Opens the data for upload. A stream is first copied to a temporary file."""
    with ExitStack() as files:
        if isinstance(data, str):
            data = data.encode()
        if isinstance(data, bytes | bytearray | memoryview):
            content = bytes(data)
            yield UploadContent(io.BytesIO(content), len(content))
            return
        if isinstance(data, os.PathLike):
            file = files.enter_context(await in_thread(functools.partial(io.FileIO, data)))
            data = file
            file_status = os.fstat(file.fileno())
            # A pipe has no size, and a file in /proc reports 0, so both are copied like streams.
            if stat.S_ISREG(file_status.st_mode) and file_status.st_size:
                yield UploadContent(file, file_status.st_size)
                return
        spool = files.enter_context(tempfile.TemporaryFile())
        await _copy(data, spool)
        yield UploadContent(spool, spool.tell())


async def _copy(stream: Any, spool: IO[bytes]) -> None:
    # `read` is preferred, because iterating over an open file yields lines, which can be of any length.
    if asyncio.iscoroutinefunction(getattr(stream, "read", None)):
        while piece := await stream.read(_PIECE_BYTES):
            await asyncio.to_thread(spool.write, piece)
    elif isinstance(stream, AsyncIterable):
        async for piece in stream:
            await asyncio.to_thread(spool.write, piece)
    elif hasattr(stream, "read"):
        await in_thread(lambda: spool.writelines(iter(lambda: stream.read(_PIECE_BYTES), b"")))
    elif isinstance(stream, Iterable) and not isinstance(stream, Mapping):
        await in_thread(lambda: spool.writelines(stream))
    else:
        raise TypeError(f"file data must be bytes, a str, a Path or a stream, not {type(stream).__name__}")
