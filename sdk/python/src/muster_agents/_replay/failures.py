"""Remembers the operations that have failed, and decides which of them the next try runs again. It does no I/O."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass

from .records import ROOT, Record, Records, stem_of
from .scope import Scope


@dataclass(eq=False)
class _Failure:
    scope: Scope
    error: BaseException
    # How many operations had begun when the handler got the error.
    ended_at: int | None = None


def _peer_of(record: Record) -> str:
    """The namesakes of a failed operation are its peers in a loop, and undo nothing."""
    return f"call {record['name']}" if record["kind"] == "call" else stem_of(record["key"])


class Failures:
    def __init__(self, records: Records) -> None:
        self._records = records
        self._failures: dict[Scope, _Failure] = {}
        # The operations' keys in the order of their beginning, and each one's place there.
        self._begun: list[str] = []
        self._places: dict[str, int] = {}
        # How many operations had begun at a scope's last write.
        self._last_writes: dict[str, int] = {}
        self.last_ended: Scope | None = None

    def note_beginning(self, scope: Scope) -> None:
        self._places[scope.key] = len(self._begun)
        self._begun.append(scope.key)

    def note_write(self, scope: Scope) -> None:
        self._last_writes[scope.key] = len(self._begun)

    def note_end(self, scope: Scope) -> None:
        self.last_ended = scope
        if failure := self._failures.get(scope):
            failure.ended_at = len(self._begun)

    def add(self, scope: Scope, error: BaseException) -> None:
        self._failures[scope] = _Failure(scope, error)

    def blame(self, scope: Scope, error: BaseException) -> None:
        """For a completed step whose result has led to an error. If that error ends the try, the step runs again."""
        self._failures[scope] = _Failure(scope, error, len(self._begun))

    def prepare_retry(self, cause: BaseException, outer: Scope) -> list[Record]:
        """Lets the next try of `outer` repeat the failed steps that it has not dealt with, and go on differently.

        Returns their records, those that `cause` came from first.
        """
        errors = (cause, cause.__cause__, cause.__context__, *getattr(cause, "exceptions", ()))
        causes = {id(error) for error in errors}
        inside = [failure for failure in self._failures.values() if outer in failure.scope.path]
        latest = [failure for failure in inside if failure.ended_at in (None, len(self._begun))]
        blamed = dict.fromkeys([*(failure for failure in inside if id(failure.error) in causes), *latest])
        moved = {outer.key}
        failed = []
        for scope in (failure.scope for failure in blamed):
            # A child's end stays in the stream, since the next try finds the same child.
            if scope.parent and scope.operation.kind != "call":
                self._move_mark_back(scope.parent.key, self._places[scope.key])
                moved.add(scope.parent.key)
            failed.append(self._records.put(scope.key, {"status": "failed"}))
        if not outer.parent:
            self._flag_cleanup(blamed)
        for failure in inside:
            del self._failures[failure.scope]
        # The operations after the last write may be those of `except` or `finally`.
        if outer.key in self._last_writes:
            self._move_mark_back(outer.key, self._last_writes.pop(outer.key))
        elif not outer.is_replaying:
            self._records.marks.pop(outer.key, None)
        self._record_marks(moved)
        return failed

    def _flag_cleanup(self, blamed: Iterable[_Failure]) -> None:
        peers = set()
        # By the scope that got the error. What begins elsewhere meanwhile is another branch's work.
        firsts: defaultdict[int | None, int] = defaultdict(lambda: len(self._begun))
        for failure in blamed:
            record = self._records.get(failure.scope.key)
            peers.add(_peer_of(record))
            if failure.ended_at is not None:
                firsts[record.get("parent")] = min(firsts[record.get("parent")], failure.ended_at)
        for place, record in enumerate(map(self._records.get, self._begun)):
            acts = record.get("status") == "completed" and record["kind"] in ("step", "call")
            if acts and place >= firsts[record.get("parent")] and _peer_of(record) not in peers:
                self._records.put(record["key"], {"cleanup": True})

    def _move_mark_back(self, key: str, place: int) -> None:
        marks = self._records.marks
        if self._places.get(marks.get(key, ROOT), -1) >= place:
            later = (self._begun[at] for at in range(place, len(self._begun)))
            marks[key] = next(begun for begun in later if begun.startswith(f"{key}/"))

    def _record_marks(self, moved: set[str]) -> None:
        """Marks that have moved back are in no operation's record, so the handler's own has them."""
        if len(self._records) > 0:
            earlier = self._records.get(ROOT).get("marks", {}).get("scopes", {})
            # A completed step never runs again, and its marks would make this record grow with every retry.
            scopes = [
                key for key in {*earlier, *moved} if self._records.get(key).get("status") != "completed"
            ]
            marks = self._records.marks_of(sorted(scopes))
            self._records.put(ROOT, {"kind": "handler", "name": "", "status": "running", "marks": marks})
