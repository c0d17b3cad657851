"""Decides which of a child task's output is copied into its parent's stream, for `task.call(stream=...)`.

A child writes a marker, a `step` part, whenever it saves its progress. If the child then crashes, it discards
the output after its last marker. The parent may already have copied that output. This module therefore tracks
how much of the copied output is *permanent*, which means that neither task can discard it any more.

Positions in the child's stream are the sequence numbers of its chunks. This module does no I/O.
"""

from collections import deque
from typing import cast

from .._shared.documents import StreamEvent, Turn, part_of_chunk
from .._shared.errors import MusterError
from .._shared.parts import Part
from .._shared.values import Object, digest
from .records import RecordState
from .text_digest import TextDigest

_RELAYED_TYPES = ("text", "reasoning", "tool_call", "tool_result", "file", "data", "task")


def _to_parent_part(child: str, part: Part) -> Part | None:
    if part["type"] == "text" and "parent" not in part:
        return {"type": "text", "text": part["text"]} if part["text"] else None
    if part["type"] not in _RELAYED_TYPES:
        return None
    fields: Object = {name: value for name, value in part.items() if name != "seq"}
    ids = {name: f"{child}:{fields[name]}" for name in ("id", "call", "parent") if name in fields}
    return cast(Part, {"parent": child, **fields, **ids})


def _text_of(part: Part) -> str:
    return part.get("text", "") if part["type"] == "text" and "parent" not in part else ""


class ChildStream:
    def __init__(self, child: str, state: RecordState) -> None:
        # The child's chunks with this sequence number or lower have been copied, and are permanent in the
        # parent's stream.
        self.relayed_seq = state.get("relayed", 0)
        self._relayed_text = state.get("relayed_text", (0, digest("")))
        self._taken_text = TextDigest()
        # The sequence numbers of the last chunk that was read, and of the last chunk that `take` returned.
        self.read_seq = 0
        self.taken_seq = 0
        # When the child restarts, it may discard parts that `take` has already returned. If that has
        # happened, this field holds the sequence number of the restart. Otherwise it is 0.
        self.restart_seq = 0
        # Whether the parent has already made some of those parts permanent.
        self.has_discarded_permanent = False
        self.has_ended = False
        self._child_id = child
        self._has_joined = False
        # The last sequence number that the server is known to have stored. No part is copied until the stream
        # has been read this far, because a later event may say that the child restarted and discarded the
        # part.
        self._stored_seq = max(self.relayed_seq, state.get("restart", 0))
        self._step_seq = 0
        self._buffer: deque[tuple[int, Part]] = deque()

    @property
    def is_caught_up(self) -> bool:
        """Whether the stream has been read up to the last chunk that the server is known to have stored."""
        return self.has_ended or (self._has_joined and self.read_seq >= self._stored_seq)

    @property
    def has_parts(self) -> bool:
        return bool(self._buffer) and self.is_caught_up and not self.restart_seq

    def take(self) -> tuple[int, Part]:
        """Returns the next part and its sequence number. A `step` part means that the earlier parts are permanent."""
        seq, part = self._buffer.popleft()
        # Skip every buffered `step` part except the last. Each `step` part makes the parent *commit*, which
        # means making all the output copied so far permanent. One commit at the end is therefore enough.
        while part["type"] == "step" and seq < self._step_seq:
            seq, part = self._buffer.popleft()
        self.taken_seq = seq
        self._taken_text.add(_text_of(part))
        return seq, part

    def make_permanent(self) -> None:
        """Marks the parts that `take` has returned as permanent, because the parent is about to commit them."""
        self.relayed_seq = self.taken_seq
        self._relayed_text = self._taken_text.current()

    @property
    def state(self) -> RecordState:
        return {"relayed": self.relayed_seq, "relayed_text": self._relayed_text, "restart": self.restart_seq}

    def finish_from(self, history: Turn) -> None:
        """Reads the child's output from the child's history, because the child's stream has expired.

        Fails unless the history starts with the text that is already permanent in the parent's stream.
        """
        parts = history["parts"]
        (permanent_length, expected_digest) = self._relayed_text
        text = "".join(map(_text_of, parts))
        # Check that the history contains the child's streamed response. If the server did not keep the parts,
        # the history has only the child's result, in a part with the sequence number 0.
        has_response = history["status"] == "completed" and (text or any(part.get("seq") for part in parts))
        if not has_response or self.taken_seq or digest(text[:permanent_length]) != expected_digest:
            raise self._error("has expired", "stream_expired")

        permanent_parts: list[Part] = []
        remaining_parts: list[Part] = []
        for part in parts:
            if part_text := _text_of(part):
                permanent_parts.append({"type": "text", "text": part_text[:permanent_length]})
                remaining_parts.append({"type": "text", "text": part_text[permanent_length:]})
                permanent_length = max(0, permanent_length - len(part_text))
                continue
            is_permanent = 0 < part.get("seq", 0) <= self.relayed_seq
            if is_permanent:
                permanent_parts.append(part)
            # The status in a `task` part may have changed, so the part is sent again to replace the earlier one.
            if not is_permanent or part["type"] == "task":
                remaining_parts.append(part)

        self._buffer = deque()
        # The permanent parts get the sequence number `relayed_seq`, and the remaining parts get the next
        # number.
        for seq, group in enumerate([permanent_parts, remaining_parts], self.relayed_seq):
            for part in group:
                if relayed := _to_parent_part(self._child_id, part):
                    self._buffer.append((seq, relayed))
        self.has_ended = True

    def add(self, name: str, event: StreamEvent) -> None:
        """Handles one server-sent event of the child's stream. Fails if a chunk is missing."""
        if name == "stream.joined":
            if event["truncated"]:
                raise self._error("has expired", "stream_expired")
            self._has_joined = True
            self._stored_seq = max(self._stored_seq, event["seq"])
        elif name == "stream.chunk":
            self._add_chunk(event)
        elif name == "stream.restart":
            self._discard_after(event["keep_seq"])
        elif name in ("stream.done", "stream.error"):
            error = event.get("error")
            if self.read_seq < self.relayed_seq or (
                isinstance(error, dict) and error.get("type") == "chunks_lost"
            ):
                raise self._error("has lost chunks", "chunks_lost")
            self.has_ended = True

    def _add_chunk(self, chunk: StreamEvent) -> None:
        if chunk["seq"] != self.read_seq + 1:
            raise self._error("has lost chunks", "chunks_lost")
        self.read_seq = chunk["seq"]
        part = part_of_chunk(chunk)
        if part["type"] == "step":
            self._step_seq = self.read_seq
            self._buffer.append((self.read_seq, part))
        elif parent_part := _to_parent_part(self._child_id, part):
            self._buffer.append((self.read_seq, parent_part))

    def _discard_after(self, keep_seq: int) -> None:
        # The parent has never copied what a restart before `relayed_seq` discards.
        self.has_discarded_permanent |= keep_seq < self.relayed_seq <= self.read_seq
        while self._buffer and self._buffer[-1][0] > keep_seq:
            self._buffer.pop()
        if self.taken_seq > keep_seq or self.has_discarded_permanent:
            self.restart_seq = self.read_seq + 1

    def _error(self, problem: str, code: str) -> MusterError:
        return MusterError(
            f"the stream of the child task {self._child_id} {problem}, so it cannot be relayed to this task's "
            "readers. To continue without that output, remove the `stream` option from task.call() and "
            "retry this task. To run the child again, retry with `from_step` (`from` in the REST API) set to "
            "the call's step number",
            code,
        )
