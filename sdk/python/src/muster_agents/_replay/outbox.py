"""Queues the output and the step records of one attempt until they are sent to the server.

Output is sent in *chunks*, and records are sent in groups that are called *commits*. Only one request is in
flight at a time, so chunks and commits arrive in order even if a request is retried.

A commit may also add a marker, the `step` part, to the output stream. Readers keep all output before that
marker, even if the worker crashes.
"""

from collections import deque
from collections.abc import Mapping, MutableSequence, Sequence
from dataclasses import dataclass, field
from typing import Any, cast

from .._shared.parts import Part
from .._shared.values import encode
from .frames import Action, FrameFields, LogLine, NewWarning
from .records import Record

# The server limits a chunk to 64 KiB, and a character takes at most four bytes in UTF-8.
_CHUNK_CHARS = 16 * 1024
_UNSENT_SIZE_MAX = 1024 * 1024
# A commit stops taking in other commits at this size. That leaves room in the request for the largest
# possible result.
_MERGED_SIZE_MAX = 64 * 1024
_TEXT_FIELDS = {"text": "text", "reasoning": "text", "tool_call": "arguments"}


def _part_size(part: Mapping[str, Any]) -> int:
    field_name = _TEXT_FIELDS.get(part["type"])
    return len(part.get(field_name) or "") if field_name else len(encode(part))


def append_part(parts: MutableSequence[Any], part: Mapping[str, Any]) -> None:
    """Appends a part, or merges it into the last part if readers would combine the two anyway."""
    field_name = _TEXT_FIELDS.get(part["type"])
    last = parts[-1] if parts else None
    if (
        field_name
        and isinstance(last, dict)
        and not last.get("done")
        and {**last, field_name: ""} == {**part, field_name: ""}
    ):
        text = (last.get(field_name) or "") + (part.get(field_name) or "")
        if len(text) <= _CHUNK_CHARS:
            parts[-1] = {**last, field_name: text}
            return
    parts.append(part)


def _chunk_fields(part: Part) -> FrameFields:
    if part["type"] != "text":
        return {"part": part}
    rest = cast(Part, {field_name: value for field_name, value in part.items() if field_name != "text"})
    return {"content": part["text"]} if len(rest) == 1 else {"content": part["text"], "part": rest}


@dataclass(eq=False)
class _Commit:
    """A set of step records and log lines that are sent in one request."""

    # Whether the commit is sent with a `step` part, which makes all earlier output permanent.
    is_step: bool
    records: list[Record] = field(default_factory=list)
    logs: list[LogLine] = field(default_factory=list)
    # The total that the task has charged, if one of the records is a new charge.
    charged: str | None = None
    warnings: list[NewWarning] = field(default_factory=list)
    # Whether the commit makes readers discard all earlier output.
    restarts_stream: bool = False
    size: int = 0
    number: int = 0
    # How many times this commit appears in the queue. The commit is appended again whenever new records are
    # merged into it. It is sent only once, when its last entry reaches the front of the queue.
    queue_entries: int = 0


class Outbox:
    def __init__(self) -> None:
        self._unsent: deque[Part | _Commit] = deque()
        self._last_commit: _Commit | None = None
        self._size = 0
        self._in_flight: Part | _Commit | None = None
        # How many chunks have been sent under the current claim.
        self.sent_chunks = 0
        # Whether the next chunk is the first under a new claim, and continues the unfinished output.
        self.resumes_output = False
        self.added_commits = 0
        # The number of the last commit that the server has acknowledged.
        self.stored_commits = 0

    @property
    def backlog(self) -> int:
        """The number of chunks and commits that the server has not acknowledged."""
        return len(self._unsent) + (self._in_flight is not None)

    @property
    def is_full(self) -> bool:
        return self._size > _UNSENT_SIZE_MAX

    @property
    def records_in_flight(self) -> list[Record]:
        return self._in_flight.records if isinstance(self._in_flight, _Commit) else []

    def add(self, part: Part) -> None:
        self._size += _part_size(part)
        if part["type"] == "text" and len(text := part["text"]) > _CHUNK_CHARS:
            *pieces, rest = (text[at : at + _CHUNK_CHARS] for at in range(0, len(text), _CHUNK_CHARS))
            for piece in pieces:
                self._unsent.append({**part, "text": piece, "done": None})
            self._unsent.append({**part, "text": rest})
        else:
            append_part(self._unsent, part)

    def add_commit(
        self, is_step: bool, records: list[Record], logs: Sequence[LogLine] = (), charged: str | None = None
    ) -> int:
        """Queues a commit and returns its number.

        If possible, the commit is merged into the previous unsent commit, so that parallel branches share a
        request. Both commits must have the same `is_step`.
        """
        commit = self._last_commit
        if not (
            commit and commit.queue_entries and commit.is_step == is_step and commit.size < _MERGED_SIZE_MAX
        ):
            commit = _Commit(is_step)
            self._last_commit = commit

        commit.records += records
        commit.logs += logs
        commit.charged = charged or commit.charged
        commit.size += len(encode([records, logs]))
        self.added_commits += 1
        commit.number = self.added_commits
        commit.queue_entries += 1
        self._unsent.append(commit)
        return commit.number

    def add_warning(self, warning: NewWarning) -> None:
        """Queues a warning. Every later commit is stored after the warning."""
        self.add_commit(False, [])
        cast(_Commit, self._last_commit).warnings.append(warning)

    def add_restart(self, records: list[Record]) -> None:
        """Queues a commit that makes readers discard all earlier output."""
        self._last_commit = None
        self.add_commit(True, records)
        cast(_Commit, self._last_commit).restarts_stream = True
        self._last_commit = None

    def begin_claim(self, keeps_unfinished: bool) -> None:
        """Call this when the handler continues under a new claim."""
        # If the last claim has sent nothing, readers have yet to drop what that claim had to discard.
        self.resumes_output = keeps_unfinished and (self.sent_chunks > 0 or self.resumes_output)
        self.sent_chunks = 0

    def take(self) -> tuple[Action, FrameFields]:
        """Removes the next item from the queue, and returns the action and the fields of the request that sends it."""
        while isinstance(item := self._unsent.popleft(), _Commit):
            item.queue_entries -= 1
            if not item.queue_entries:
                break

        self._in_flight = item
        if isinstance(item, _Commit):
            fields: FrameFields = {"records": item.records}
            if item.logs:
                fields["logs"] = item.logs
            if item.warnings:
                fields["warnings"] = item.warnings
            if item.charged:
                fields["charged"] = item.charged
            if item.restarts_stream:
                fields["restart"] = True
            return self._chunk({"part": {"type": "step"}, **fields}) if item.is_step else ("renew", fields)
        self._size -= _part_size(item)
        return self._chunk(_chunk_fields(item))

    def acknowledge(self) -> None:
        if isinstance(self._in_flight, _Commit):
            self.stored_commits = self._in_flight.number
        self._in_flight = None

    def _chunk(self, fields: FrameFields) -> tuple[Action, FrameFields]:
        self.sent_chunks += 1
        if self.resumes_output:
            self.resumes_output = False
            fields = {**fields, "resume": True}
        return "stream_chunk", {**fields, "idempotency_key": str(self.sent_chunks)}
