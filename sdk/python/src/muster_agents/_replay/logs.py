"""Buffers the log lines that a handler has written until they are sent. This module does no I/O."""

from collections import Counter, deque

from .._shared.values import digest
from .frames import LogLine
from .scope import Scope

# The server stores at most this many lines for a task, and this many characters of a line.
_LINES_MAX = 1_000
_MESSAGE_CHARS_MAX = 4_000
# The amount of log text that fits into one request together with the step records.
_REQUEST_CHARS_MAX = 100_000


class LogBuffer:
    def __init__(self) -> None:
        self._unsent: deque[LogLine] = deque(maxlen=_LINES_MAX)
        self._occurrences: Counter[str] = Counter()

    @property
    def is_empty(self) -> bool:
        return not self._unsent

    def add(self, scope: Scope, level: str, text: str, now: int) -> None:
        """Buffers a line.

        The line's id is derived from its text and its position in the handler, so that the server can drop
        the line when a replay writes it again.
        """
        # An earlier attempt has already run this code and sent its log lines.
        if scope.is_replaying:
            return

        message = text[:_MESSAGE_CHARS_MAX].encode(errors="replace").decode()
        # `last_order` identifies the last operation that ended in this scope, and so the line's position.
        line_hash = digest([scope.key, scope.tries, scope.last_order, level, message])
        occurrence = self._occurrences[line_hash] + 1
        if len(self._occurrences) >= _LINES_MAX:
            self._occurrences.clear()

        self._occurrences[line_hash] = occurrence
        line: LogLine = {"id": f"{line_hash}-{occurrence}", "at_ms": now, "level": level, "message": message}
        if scope.parent:
            line["key"] = scope.key
            line["step"] = scope.operation.label
        self._unsent.append(line)

    def take(self) -> list[LogLine]:
        """Removes and returns the oldest lines, as many as fit into one request."""
        taken: list[LogLine] = []
        chars = 0
        while self._unsent:
            chars += len(self._unsent[0]["message"])
            if chars > _REQUEST_CHARS_MAX:
                break
            taken.append(self._unsent.popleft())
        return taken
