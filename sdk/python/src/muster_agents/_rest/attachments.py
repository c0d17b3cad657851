"""Loads the content of the stored files in a conversation's history, up to a limit on their number and size.

The server's history has only a `muster:file:<id>` URL for each stored file. This module replaces such a URL
with the file's content or with a signed URL.

Which files are loaded depends only on their order and sizes, and a stored file never changes. A replay
therefore loads the same files as the first run.
"""

import asyncio
import base64
import re
from collections.abc import Awaitable, Sequence
from typing import Literal, TypeVar

from .._shared.documents import FileMetadata, Turn
from .._shared.errors import MusterError
from .._shared.file_values import referenced_id
from .._shared.parts import FilePart, Part
from .transfers import Transfers

T = TypeVar("T")
HistoryFiles = Literal["content", "reference", "url"]
"""Specifies whether a history contains each file's content, its `muster:file:<id>` reference, or a signed URL."""

# The maximum total size of the files that are loaded for one history. After base64 encoding, the files still
# fit within Anthropic's limit of 32 MB for a request.
_BYTES_MAX = 20 * 1024 * 1024
FILES_MAX = 100
# The media types that model providers can fetch from a URL.
_FETCHED_TYPE = re.compile(r"image/(png|jpe?g|gif|webp|\*)|application/pdf|audio/|video/", re.IGNORECASE)


class Attachments:
    """Loads the files of a conversation's history, and tracks how many more files and bytes may be loaded."""

    def __init__(
        self, transfers: Transfers, mode: HistoryFiles = "content", *, with_charsets: bool = True
    ) -> None:
        if mode not in ("content", "reference", "url"):
            raise ValueError('`files` must be "content", "reference" or "url"')
        # The parts whose content has been loaded, oldest first.
        self.loaded: list[FilePart] = []
        self._transfers = transfers
        self._mode = mode
        self._with_charsets = with_charsets
        self._bytes_left = _BYTES_MAX
        self._files_left = 0 if mode == "reference" else FILES_MAX

    async def load_turns(self, turns: list[Turn]) -> list[Turn]:
        """Loads the files that were sent with the turns' messages, and changes the turns in place.

        Files in a handler's responses are not loaded.
        """
        parts: list[Part] = []
        for turn in turns:
            for message in [*(turn["context"] or []), turn["message"]]:
                if message:
                    parts += message["parts"]
        await self.load(parts)
        return turns

    async def load(self, parts: Sequence[Part]) -> None:
        """Loads the files of `parts`, which is sorted oldest first, and changes the parts in place.

        The newest files are loaded first. The limits on number and size are shared by all calls.
        """
        stored = [
            (part, id) for part in parts if part["type"] == "file" and (id := referenced_id(part["url"]))
        ]
        newest = stored[::-1][: self._files_left]
        self._files_left -= len(newest)

        found = await asyncio.gather(*(_unless_deleted(self._transfers.metadata(id)) for _, id in newest))
        loads = []
        for (part, _), file in zip(newest, found, strict=True):
            if file and self._mode == "url" and _FETCHED_TYPE.match(part["media_type"]):
                loads.append(self._sign(part, file))
            elif file and file["size"] <= self._bytes_left:
                self._bytes_left -= file["size"]
                loads.append(self._inline_content(part, file))
        await asyncio.gather(*map(_unless_deleted, loads))
        self.loaded[:0] = [part for part, _ in reversed(newest) if part["url"].startswith("data:")]

    async def _sign(self, part: FilePart, file: FileMetadata) -> None:
        part["url"] = await self._transfers.url(file)
        part["file_id"] = file["id"]

    async def _inline_content(self, part: FilePart, file: FileMetadata) -> None:
        content, charset = await asyncio.gather(self._transfers.content(file), self._charset(part, file))
        media_type = re.sub("[, ]", "", file["media_type"])
        part["url"] = f"data:{media_type};base64,{base64.b64encode(content).decode()}"
        part["file_id"] = file["id"]
        if charset:
            part["charset"] = charset

    async def _charset(self, part: FilePart, file: FileMetadata) -> str | None:
        if not self._with_charsets or part["media_type"].lower().startswith(("image/", "application/pdf")):
            return None
        return await self._transfers.charset(file["id"], part["media_type"])


async def _unless_deleted(request: Awaitable[T]) -> T | None:
    try:
        return await request
    except MusterError as error:
        if error.code not in ("not_found", "file_damaged"):
            raise
        return None
