"""Gives a history the content of its stored files, within a budget.

A replay decides alike, since only the files' order and their sizes count, and a file never changes.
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

# As base64 this is within the 32 MB that Anthropic allows a request.
_BYTES_MAX = 20 * 1024 * 1024
FILES_MAX = 100
# What providers fetch from an address.
_FETCHED_TYPE = re.compile(r"image/(png|jpe?g|gif|webp|\*)|application/pdf|audio/|video/", re.IGNORECASE)


class Attachments:
    """One for each reading of a conversation."""

    def __init__(self, transfers: Transfers, mode: HistoryFiles = "content") -> None:
        if mode not in ("content", "reference", "url"):
            raise ValueError('`files` must be "content", "reference" or "url"')
        # The parts that have got their content, oldest first.
        self.loaded: list[FilePart] = []
        self._transfers = transfers
        self._mode = mode
        self._bytes_left = _BYTES_MAX
        self._files_left = 0 if mode == "reference" else FILES_MAX

    async def load_turns(self, turns: list[Turn]) -> list[Turn]:
        """Changes the turns' messages. What a handler has written stays a reference."""
        messages = [it for turn in turns for it in [*(turn["context"] or []), turn["message"]] if it]
        await self.load([part for message in messages for part in message["parts"]])
        return turns

    async def load(self, parts: Sequence[Part]) -> None:
        """Changes parts, which are given oldest first. A later call gets what is left of the budget."""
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
                loads.append(self._fill(part, file))
        await asyncio.gather(*map(_unless_deleted, loads))
        self.loaded[:0] = [part for part, _ in reversed(newest) if part["url"].startswith("data:")]

    async def _sign(self, part: FilePart, file: FileMetadata) -> None:
        part["url"], part["file_id"] = await self._transfers.url(file), file["id"]

    async def _fill(self, part: FilePart, file: FileMetadata) -> None:
        content = base64.b64encode(await self._transfers.content(file)).decode()
        media_type = re.sub("[, ]", "", file["media_type"])
        part["url"], part["file_id"] = f"data:{media_type};base64,{content}", file["id"]


async def _unless_deleted(request: Awaitable[T]) -> T | None:
    try:
        return await request
    except MusterError as error:
        if error.code not in ("not_found", "file_damaged"):
            raise
        return None
