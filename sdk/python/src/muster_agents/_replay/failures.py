"""Tracks the operations that have failed, and decides which of them run again. This module does no I/O.

A *try* is one run of a handler or of a step. Suppose that a step fails during a try of the handler. If the
handler catches the error and carries on, the handler's next try gets the recorded error again. If the error
ends the try, the step must run again in the next try.

A replay normally drops the output that is already stored. The operation at which the stored output ends is
called the *mark*. A step that runs again must write its output again, so this module moves the mark back to
before the failed step.
"""

import inspect
import re
from collections import defaultdict, deque
from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from .records import ROOT_KEY, Record, Records, is_failed_child, state_of, stem_of
from .scope import Scope

# The most errors that are examined in the chain of causes of one error.
_CHAIN_MAX = 100
_FIRST_PULL = re.compile(r"/pull#1$")


class Blame(NamedTuple):
    """Says why a try has failed."""

    # The operations that the next try runs again, starting with those that led to the error.
    failed: list[Record]
    # The steps and calls that completed after those failures, and so may have undone earlier work.
    later: list[Record]
    # The steps that began after those failures, and failed too. Such a step may still have had its effect.
    failed_later: list[Record]


@dataclass(eq=False)
class _Failure:
    scope: Scope
    error: BaseException
    # The number of operations that had begun when the handler received the error.
    operations_begun: int | None = None


def _group_name(record: Record) -> str:
    """Returns a string that is the same for all operations with this record's name.

    An operation that follows a failure may be a cleanup. But if it has the same name as the failed operation,
    it is probably just the next iteration of a loop. `_completed_after` compares these strings to tell the two
    cases apart.
    """
    return f"call {record['name']}" if record["kind"] == "call" else stem_of(record["key"])


def _causing(cause: BaseException, failures: list[_Failure]) -> list[_Failure]:
    """Returns the failures that led to an error.

    Python links an error that is raised in an `except` block to the error that the block handles. If a refund
    fails in such a block, the handled failure is not a cause. So the search does not continue from one
    operation's error to an operation outside that one. For the same reason, the handled failure counts only if
    the error has no other cause, as the group of errors from parallel refunds has.
    """
    return _search_causes(cause, failures) or _search_causes(cause.__context__, failures)


def _search_causes(cause: BaseException | None, failures: list[_Failure]) -> list[_Failure]:
    by_error: defaultdict[int, list[_Failure]] = defaultdict(list)
    for failure in failures:
        by_error[id(failure.error)].append(failure)

    causing: list[_Failure] = []
    unvisited: deque[tuple[object, Scope | None]] = deque([(cause, None)])
    for _ in range(_CHAIN_MAX):
        if not unvisited:
            break
        error, within = unvisited.popleft()
        if not isinstance(error, BaseException):
            continue

        # An operation fails after those inside it, so this loop descends to where the error began. Unrelated
        # operations may have raised the very same object. At each level, only the last of them is the cause.
        found: list[_Failure] = []
        for failure in reversed(by_error[id(error)]):
            if not within or within in failure.scope.path:
                within = failure.scope
                found.append(failure)
        causing += reversed(found)

        context = error.__context__ if found else None
        members = inspect.getattr_static(error, "exceptions", None) and getattr(error, "exceptions", ())
        linked = (error.__cause__, context, *(members if isinstance(members, list | tuple) else ()))
        unvisited += [(other, within) for other in linked if other is not None]
    return causing


def _is_handled(failure: _Failure) -> bool:
    """Returns whether an earlier attempt went on after this failure, further than the replay has come."""
    path = failure.scope.path[-2].recorded_path
    return bool(path and path.is_owing_after(failure.scope.key))


class Failures:
    def __init__(self, records: Records) -> None:
        self._records = records
        self._failures: dict[Scope, _Failure] = {}
        # The keys of the operations in the order in which they began, and the index of each key in that list.
        self._begun_keys: list[str] = []
        self._index_by_key: dict[str, int] = {}
        # For each scope's key, the number of operations that had begun when the scope last wrote output.
        self._last_writes: dict[str, int] = {}
        self.last_ended: Scope | None = None
        self._restore_unreported()

    def _restore_unreported(self) -> None:
        """Keeps a failed step from running again after a cleanup, if that attempt died before it could end the task.

        The replay then gets the same errors, and ends as that attempt would have.
        """
        records = list(self._records.all())
        attempts = {record.get("attempt") for record in records if record.get("cleanup")} - {None, 0}
        for record in records:
            is_unreported = record["status"] == "failed" and record.get("attempt") in attempts
            if is_unreported and record["kind"] != "call" and self._records.format_of(record["key"]) >= 2:
                self._records.put(record["key"], {"status": "caught" if "error" in record else "completed"})

    def record_start(self, scope: Scope) -> None:
        self._index_by_key[scope.key] = len(self._begun_keys)
        self._begun_keys.append(scope.key)

    def record_write(self, scope: Scope) -> None:
        self._last_writes[scope.key] = len(self._begun_keys)

    def record_end(self, scope: Scope) -> None:
        self.last_ended = scope
        if failure := self._failures.get(scope):
            failure.operations_begun = len(self._begun_keys)

    def add(self, scope: Scope, error: BaseException) -> None:
        self._failures[scope] = _Failure(scope, error)

    def blame(self, scope: Scope, error: BaseException) -> None:
        """Links an error to the completed step whose result caused the error.

        If the error ends the current try, the next try runs that step again.
        """
        self._failures[scope] = _Failure(scope, error, len(self._begun_keys))

    def prepare_retry(self, cause: BaseException, outer: Scope) -> Blame:
        """Marks steps inside `outer` as failed, so that the next try of `outer` runs them again.

        `cause` is the error that ended the current try. A step is marked if its error led to `cause`. It is
        also marked if no other operation began after it failed. Any other step's error counts as handled, and
        that step does not run again.
        """
        inside = [failure for failure in self._failures.values() if outer in failure.scope.path]
        # An earlier attempt may have reacted to an error, for example with an invoice after a declined card.
        # That failure must stay caught, even if this replay failed before it reached the reaction.
        unhandled = [failure for failure in inside if not _is_handled(failure)]
        # If nothing began after a failure, nothing was done in response, so the operation can run again.
        latest = [
            failure for failure in unhandled if failure.operations_begun in (None, len(self._begun_keys))
        ]
        causing = _causing(cause, unhandled)
        blamed = dict.fromkeys([*causing, *latest])
        if not causing:
            self._note_varying_path(failure for failure in inside if failure not in blamed)
        for rerun in (outer, *(failure.scope for failure in blamed)):
            if not (rerun.recorded_path and rerun.recorded_path.skipped_effects()):
                self._note_optional_steps(rerun)

        moved_scope_keys = {outer.key}
        failed_records = []
        for scope in (failure.scope for failure in blamed):
            # The next try will write a failed step's output again, so move the parent's output mark back to
            # that step. A failed child task does not run again, so its output stays in the stream.
            record = self._records.get(scope.key)
            if scope.parent and not is_failed_child(record):
                self._move_mark_back(scope.parent.key, self._index_by_key[scope.key])
                moved_scope_keys.add(scope.parent.key)
            state = state_of(record).copy()
            state.pop("next", None)
            failed_records.append(self._records.put(scope.key, {"status": "failed", "state": state or None}))

        blame = Blame(failed_records, self._completed_after(blamed), self._failed_after(blamed, inside))
        if not outer.parent:
            self.flag_cleanups(blame.later)
        for failure in inside:
            del self._failures[failure.scope]

        # A replay drops the scope's output until it reaches the operation at the mark. If that operation came
        # after the scope's last write, it may be in an `except` or `finally` block. A next try that succeeds
        # may never enter that block, and would then drop all of its new output. So move the mark back to the
        # last write.
        if outer.key in self._last_writes:
            self._move_mark_back(outer.key, self._last_writes.pop(outer.key))
        elif not outer.is_replaying:
            # The scope passed its mark and wrote nothing, so the next try has no output to drop.
            self._records.marks.pop(outer.key, None)
        self.record_marks(moved_scope_keys)
        return blame

    def flag_cleanups(self, records: Iterable[Record]) -> None:
        """Flags the operations that may have undone earlier work. The server then rejects a plain retry."""
        for record in records:
            self._records.put(record["key"], {"cleanup": True})

    def _note_varying_path(self, handled: Iterable[_Failure]) -> None:
        """Notes that the try has ended with an error that no record explains.

        The try may have run operations in an `except` block that the next try never enters. Their records must
        not count as evidence that the copy of an earlier error has taken another branch.
        """
        for failure in handled:
            record = self._records.get(failure.scope.key)
            is_copied = record.get("status") == "caught" and record["kind"] in ("step", "race")
            if is_copied and not state_of(record).get("path_varies") and not _is_handled(failure):
                self._records.put(record["key"], {"state": {**state_of(record), "path_varies": True}})

    def _note_optional_steps(self, outer: Scope) -> None:
        """Lets the next try skip the last steps if they reverse nothing, because they may be in an `except` block."""
        for record in reversed(self._records.children_of(outer.key)):
            if self._may_reverse_work(record):
                return
            has_steps = record["kind"] == "step" or self._records.has_effect(record)
            if has_steps and not state_of(record).get("optional"):
                self._records.put(record["key"], {"state": {**state_of(record), "optional": True}})

    def _may_reverse_work(self, record: Record) -> bool:
        """A race stands for the work inside it."""
        if self._records.is_work(record):
            return not state_of(record).get("reverses_nothing")
        return any(map(self._may_reverse_work, self._records.children_of(record["key"])))

    def _completed_after(self, blamed: Iterable[_Failure]) -> list[Record]:
        """Returns the steps, calls and races that completed after one of the failures."""
        failed_names = set()
        # Maps a parent record's number to the index of the first operation that began after the parent
        # received the error. Each parent has its own index, because a parallel branch may begin operations
        # that have nothing to do with the error.
        first_index_after_error: defaultdict[int | None, int] = defaultdict(lambda: len(self._begun_keys))
        for failure in blamed:
            record = self._records.get(failure.scope.key)
            failed_names.add(_group_name(record))
            if failure.operations_begun is not None:
                first_index_after_error[record.get("parent")] = min(
                    first_index_after_error[record.get("parent")], failure.operations_begun
                )

        later: list[Record] = []
        for index, key in enumerate(self._begun_keys):
            # A `task.map` has no record of its own, so its first child stands for it.
            record = self._records.get(_FIRST_PULL.sub("/call:0#1", key))
            if (
                record.get("status") == "completed"
                and self._may_reverse_work(record)
                and index >= first_index_after_error[record.get("parent")]
                and _group_name(record) not in failed_names
            ):
                later.append(record)
        return later

    def _failed_after(self, blamed: Iterable[_Failure], failures: list[_Failure]) -> list[Record]:
        """Returns the failed steps and races that began after a blamed failure of another name in the same scope."""
        first_by_parent: dict[Scope | None, tuple[int, str]] = {}
        for failure in blamed:
            if failure.operations_begun is not None:
                position = (failure.operations_begun, _group_name(self._records.get(failure.scope.key)))
                parent = failure.scope.parent
                first_by_parent[parent] = min(first_by_parent.get(parent, position), position)

        later: list[Record] = []
        for scope in (failure.scope for failure in failures):
            if scope.operation.kind in ("step", "race") and scope.parent in first_by_parent:
                first_index, name = first_by_parent[scope.parent]
                record = self._records.get(scope.key)
                is_later = self._index_by_key[scope.key] >= first_index
                if is_later and self._may_reverse_work(record) and _group_name(record) != name:
                    later.append(record)
        return later

    def _move_mark_back(self, key: str, index: int) -> None:
        marks = self._records.marks
        if self._index_by_key.get(marks.get(key, ROOT_KEY), -1) >= index:
            later_keys = (
                self._begun_keys[later_index] for later_index in range(index, len(self._begun_keys))
            )
            marks[key] = next(later_key for later_key in later_keys if later_key.startswith(f"{key}/"))

    def record_marks(self, moved: set[str]) -> None:
        """Stores the output marks of the scopes with these keys in the handler's own record.

        A mark says where a scope's stored output ends, and is normally stored in the record of the operation
        that set it. That is not possible if the mark was moved back, or if that operation has failed.
        """
        if len(self._records) > 0:
            earlier = self._records.get(ROOT_KEY).get("marks", {}).get("scopes", {})
            # Leave out the marks of completed steps, which never run again. Otherwise the handler's record
            # would grow with every retry.
            scopes = [
                key for key in {*earlier, *moved} if self._records.get(key).get("status") != "completed"
            ]
            marks = self._records.marks_of(sorted(scopes))
            self._records.put(ROOT_KEY, {"kind": "handler", "name": "", "status": "running", "marks": marks})
