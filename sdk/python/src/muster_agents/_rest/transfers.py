"""Uploads and downloads, for a client or for a handler's task."""

import asyncio
import os
import uuid
from collections.abc import AsyncGenerator
from contextlib import aclosing
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from typing import cast

from .._messages.files import inline_bytes
from .._shared.documents import FileMetadata
from .._shared.errors import InvalidRequest
from .._shared.file_values import FileLike, StoredFile, file_url_of, stored_file_id
from .._shared.media_types import media_type_of
from .._shared.values import Duration, milliseconds, without_none
from .api import Api, path_of
from .uploads import FileData, open_content, upload_name

Destination = str | os.PathLike[str]
"""A path on disk."""

# The id of the task whose handler is running.
handler_task_id: ContextVar[str | None] = ContextVar("muster_handler_task_id", default=None)


@dataclass
class Transfers:
    api: Api
    task_id: str | None = None

    async def upload(self, data: FileData, name: str | None, media_type: str | None) -> StoredFile:
        # The round trip replaces unpaired surrogates, which cannot be encoded as UTF-8.
        name = upload_name(data, name).encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        media_type = media_type or media_type_of(name)
        if not (media_type.isascii() and media_type.isprintable()):
            raise InvalidRequest(
                f"{media_type!r} is not a valid media type: use a value such as application/pdf",
                "invalid_payload",
            )

        async with open_content(data) as content:
            file = await self.api.upload(
                "/api/v1/files", content, media_type.strip(), name=name, task_id=self.task_id
            )

        return {
            "type": "file",
            "id": file["id"],
            "url": file["url"],
            "name": file["name"],
            "media_type": file["media_type"],
            "size": file["size"],
        }

    async def metadata(self, id: str) -> FileMetadata:
        path = f"{path_of('files', id)}/metadata"
        return cast(FileMetadata, await self.api.request("GET", path, task_id=self.task_id))

    async def content(self, metadata: FileMetadata) -> bytes:
        return b"".join([piece async for piece in self._pieces(metadata)])

    async def charset(self, id: str, media_type: str) -> str | None:
        """Returns the encoding of a text file, or None for UTF-8 and for a binary file."""
        path = f"{path_of('files', id)}/charset"
        stated = await self.api.request("GET", path, task_id=self.task_id, media_type=media_type)
        return cast(str | None, stated.get("charset"))

    async def read(self, file: FileLike) -> bytes:
        return b"".join([piece async for piece in self.read_stream(file)])

    async def read_stream(self, file: FileLike) -> AsyncGenerator[bytes, None]:
        if file_url_of(file)[:5].lower() == "data:":
            yield inline_bytes(file_url_of(file))
            return
        async with aclosing(self._pieces(await self.metadata(_stored_id(file)))) as pieces:
            async for piece in pieces:
                yield piece

    async def download(self, file: FileLike, path: Destination) -> None:
        temporary_path = Path(path).with_name(f".muster-{uuid.uuid4().hex}")
        try:
            with await asyncio.to_thread(lambda: temporary_path.open("xb")) as output:
                async with aclosing(self.read_stream(file)) as pieces:
                    async for piece in pieces:
                        await asyncio.to_thread(output.write, piece)
            os.replace(temporary_path, path)
        finally:
            temporary_path.unlink(missing_ok=True)

    async def url(self, file: FileLike, expires_in: Duration | None = None) -> str:
        if not stored_file_id(file) and file_url_of(file)[:8].lower().startswith(
            ("data:", "http://", "https://")
        ):
            return file_url_of(file)
        body = without_none(expires_in_ms=None if expires_in is None else milliseconds(expires_in))
        path = f"{path_of('files', _stored_id(file))}/url"
        return str((await self.api.request("POST", path, body, task_id=self.task_id))["url"])

    def _pieces(self, metadata: FileMetadata) -> AsyncGenerator[bytes, None]:
        return self.api.download(path_of("files", metadata["id"]), metadata["size"], task_id=self.task_id)


def _stored_id(file: FileLike) -> str:
    if id := stored_file_id(file):
        return id
    # Do not reword this message. A handler may pass it to a step or a call, and a replay with different text
    # would not match that record.
    message = f"{file_url_of(file)[:200]!r} is no file that Muster stores, and Muster fetches no links"
    raise InvalidRequest(message, "foreign_file")
