"""The unsent chunks of one attempt. Only one is in flight, so that sending it again cannot reorder them."""

from collections import deque
from dataclasses import dataclass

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


def _chunk_of(part: Object) -> Object:
    if part["type"] != "text":
        return {"part": part}
    content = part.pop("text")
    return {"content": content} if len(part) == 1 else {"content": content, "part": part}


@dataclass
class _Commit:
    checkpoint: Object
    number: int
    is_step: bool


class Outbox:
    def __init__(self) -> None:
        self._unsent: deque[Object | _Commit] = deque()
        self._size = 0
        self._in_flight: Object | _Commit | None = None
        self.sent_chunks = 0
        self.added_steps = 0
        self.stored_steps = 0

    @property
    def backlog(self) -> int:
        """The chunks that the server has not acknowledged."""
        return len(self._unsent) + (self._in_flight is not None)

    @property
    def is_full(self) -> bool:
        return self._size > _UNSENT_SIZE_MAX

    def add(self, part: Object) -> None:
        self._size += _size(part)
        if part["type"] == "text" and len(text := part["text"]) > _CHUNK_CHARS:
            *pieces, rest = (text[at : at + _CHUNK_CHARS] for at in range(0, len(text), _CHUNK_CHARS))
            for piece in pieces:
                self._unsent.append({**part, "text": piece, "done": None})
            self._unsent.append({**part, "text": rest})
        elif not (self._unsent and isinstance(last := self._unsent[-1], dict) and _join(last, part)):
            self._unsent.append(part)

    def add_step(self, checkpoint: Object) -> None:
        # The step replaces an unsent one, so that parallel branches share one write of the checkpoint.
        self._unsent = deque(item for item in self._unsent if not isinstance(item, _Commit))
        self.added_steps += 1
        self._unsent.append(_Commit(checkpoint, self.added_steps, is_step=True))

    def add_checkpoint(self, checkpoint: Object) -> None:
        """Like a step, but it makes no output final."""
        self.added_steps += 1
        self._unsent.append(_Commit(checkpoint, self.added_steps, is_step=False))

    def take(self) -> tuple[str, Object]:
        """The next action on the claim, and its fields."""
        item = self._in_flight = self._unsent.popleft()
        if not isinstance(item, _Commit):
            self._size -= _size(item)
            chunk = _chunk_of(item)
        elif item.is_step:
            chunk = {"part": {"type": "step"}, "checkpoint": item.checkpoint}
        else:
            return "renew", {"checkpoint": item.checkpoint}
        self.sent_chunks += 1
        return "stream_chunk", {**chunk, "idempotency_key": str(self.sent_chunks)}

    def acknowledge(self) -> None:
        if isinstance(self._in_flight, _Commit):
            self.stored_steps = self._in_flight.number
        self._in_flight = None
