"""The unsent chunks of one attempt. Only one is in flight, so that sending it again cannot reorder them."""

from collections import deque

from ._values import Object, encode

# At most 64 KiB as UTF-8, which is the server's limit for a chunk.
_CHUNK_CHARS = 16 * 1024
_UNSENT_SIZE_MAX = 1024 * 1024
_TEXT_FIELDS = {"text": "text", "reasoning": "text", "tool_call": "arguments"}


def _size(part: Object) -> int:
    field = _TEXT_FIELDS.get(part["type"])
    return len(part.get(field) or "") if field else len(encode(part))


def _join(last: Object, part: Object) -> bool:
    """Appends a part to the one before it, if readers would fold them into one anyway."""
    field = _TEXT_FIELDS.get(part["type"])
    if not field or last.get("done") or {**last, field: ""} != {**part, field: ""}:
        return False
    text = (last.get(field) or "") + (part.get(field) or "")
    if len(text) > _CHUNK_CHARS:
        return False
    last[field] = text
    return True


class Outbox:
    def __init__(self) -> None:
        self._parts: deque[Object] = deque()
        self._size = 0
        self._in_flight: Object | None = None
        self.sent_chunks = 0
        self.added_steps = 0
        self.stored_steps = 0

    @property
    def backlog(self) -> int:
        """The chunks that the server has not acknowledged."""
        return len(self._parts) + (self._in_flight is not None)

    @property
    def is_full(self) -> bool:
        return self._size > _UNSENT_SIZE_MAX

    def add(self, part: Object) -> None:
        self._size += _size(part)
        if part["type"] == "text" and len(text := part["text"]) > _CHUNK_CHARS:
            *pieces, rest = (text[at : at + _CHUNK_CHARS] for at in range(0, len(text), _CHUNK_CHARS))
            for piece in pieces:
                self._parts.append({**part, "text": piece, "done": None})
            self._parts.append({**part, "text": rest})
        elif not (self._parts and _join(self._parts[-1], part)):
            self._parts.append(part)

    def add_step(self, checkpoint: Object) -> None:
        # It replaces an unsent step, so that parallel branches share one write of the checkpoint.
        self._parts = deque(part for part in self._parts if part["type"] not in ("step", None))
        self.added_steps += 1
        self._parts.append({"type": "step", "checkpoint": checkpoint, "number": self.added_steps})

    def add_checkpoint(self, checkpoint: Object) -> None:
        """Like a step, but it makes no output final."""
        self.added_steps += 1
        self._parts.append({"type": None, "checkpoint": checkpoint, "number": self.added_steps})

    def take(self) -> tuple[str, Object]:
        """The next action on the claim, and its fields."""
        part = self._in_flight = self._parts.popleft()
        if part["type"] is None:
            return "renew", {"checkpoint": part["checkpoint"]}
        return "stream_chunk", self._chunk_of(part)

    def _chunk_of(self, part: Object) -> Object:
        self.sent_chunks += 1
        chunk: Object = {"idempotency_key": str(self.sent_chunks)}
        if part["type"] == "step":
            return {**chunk, "part": {"type": "step"}, "checkpoint": part["checkpoint"]}
        self._size -= _size(part)
        if part["type"] == "text":
            chunk["content"] = part.pop("text")
        return chunk if part == {"type": "text"} else {**chunk, "part": part}

    def acknowledge(self) -> None:
        if self._in_flight and self._in_flight["type"] in ("step", None):
            self.stored_steps = self._in_flight["number"]
        self._in_flight = None
