"""The unsent lines of a handler's log. It does no I/O."""

from collections import Counter, deque

from .._shared.values import digest
from .frames import LogLine
from .scope import Scope

# The server keeps no more.
_LINES_MAX = 1_000
_MESSAGE_CHARS_MAX = 4_000
# A request has room for this much beside its records.
_TAKEN_CHARS_MAX = 100_000


class Logs:
    def __init__(self) -> None:
        self._unsent: deque[LogLine] = deque(maxlen=_LINES_MAX)
        self._occurrences: Counter[str] = Counter()

    @property
    def is_empty(self) -> bool:
        return not self._unsent

    def add(self, scope: Scope, level: str, text: str, now: int) -> None:
        """A line's id is its text and its place in the handler, so the server drops what a replay writes again."""
        if scope.is_replaying:
            return
        message = text[:_MESSAGE_CHARS_MAX].encode(errors="replace").decode()
        place = digest([scope.key, scope.tries, scope.last_order, level, message])
        occurrence = self._occurrences[place] + 1
        if len(self._occurrences) >= _LINES_MAX:
            self._occurrences.clear()
        self._occurrences[place] = occurrence
        line: LogLine = {"id": f"{place}-{occurrence}", "at_ms": now, "level": level, "message": message}
        if scope.parent:
            line["key"], line["step"] = scope.key, scope.operation.label
        self._unsent.append(line)

    def take(self) -> list[LogLine]:
        """The oldest lines."""
        taken: list[LogLine] = []
        chars = 0
        while self._unsent and (chars := chars + len(self._unsent[0]["message"])) <= _TAKEN_CHARS_MAX:
            taken.append(self._unsent.popleft())
        return taken
