"""Loads the files in a task's conversation history, and uploads the handler's own files.

Each upload runs as a step, so that a replay of the handler does not repeat it.
"""

from typing import cast

from .._attempt.attempt import Attempt
from .._messages.history import History
from .._old_records.messages import OLD_LIST_STYLES
from .._replay.records import FORMAT
from .._rest.api import path_of
from .._rest.attachments import Attachments, HistoryFiles
from .._rest.transfers import Transfers
from .._rest.uploads import FileData, upload_name
from .._shared.documents import Turn
from .._shared.file_values import StoredFile, to_file_part
from .._shared.parts import FilePart
from .background import run_once
from .steps import Step


def transfers_of(attempt: Attempt) -> Transfers:
    return Transfers(attempt.api, attempt.task["id"])


def _has_old_records(attempt: Attempt) -> bool:
    """Such a task gets the history that its first run got, in which the server states no charsets."""
    return attempt.replay.records.oldest_format < FORMAT


def attachments_of(attempt: Attempt, mode: HistoryFiles = "content") -> Attachments:
    return Attachments(transfers_of(attempt), mode, with_charsets=not _has_old_records(attempt))


async def fetch_turns(attempt: Attempt, *, after: str | None, last: int | None) -> list[Turn]:
    """Returns the turns up to the current one, without the content of their files."""
    path = f"{path_of('tasks', attempt.task['id'])}/history"
    charsets = None if _has_old_records(attempt) else True
    return await attempt.api.turns(path, after=after, last=last, files="reference", charsets=charsets)


async def read_turns(
    attempt: Attempt, attachments: Attachments | None = None, *, after: str | None, last: int | None = None
) -> list[Turn]:
    """Returns the earlier turns, followed by the current turn without its output."""
    *earlier, current = await fetch_turns(attempt, after=after, last=last)
    attachments = attachments or attachments_of(attempt)
    return await attachments.load_turns([*earlier, {**current, "parts": []}])


def history_of(attempt: Attempt, turns: list[Turn], *, wants_references: bool = False) -> History:
    """Returns a history that warns the task if a message list for a model omits some content."""
    history = History.of(turns)
    if _has_old_records(attempt):
        history._style = OLD_LIST_STYLES[attempt.replay.records.oldest_format]
    history._on_shortened = lambda: attempt.warn("history_shortened")
    if wants_references:
        history._wants_references = True
    return history


async def upload(
    attempt: Attempt, data: FileData, name: str | None, media_type: str | None, *, writes_part: bool
) -> StoredFile:
    """Uploads a file in a step, so that a replay does not upload it again.

    The step is not identified by the file's content. A replay may produce different bytes, for example if the
    file contains the current date.
    """
    name = upload_name(data, name)

    async def store() -> StoredFile:
        file = await transfers_of(attempt).upload(data, name, media_type)
        if writes_part:
            await attempt.write(cast(FilePart, to_file_part(file)))
        return file

    step = Step("write a file" if writes_part else "upload a file", reverses_nothing=True)
    return cast(StoredFile, await run_once(attempt, step, store, name))
