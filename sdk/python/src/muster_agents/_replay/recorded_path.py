"""Detects that a replay has left the path which earlier attempts recorded. This module does no I/O.

A *scope* is the handler or a step. Its *path* consists of the records of the operations directly inside it.
A replay that begins a new operation while such a record is still unreached may be about to repeat work.

A replay raises a *copy* of a step's recorded error. The copy may lack something that the handler tests, so
the handler may take another branch. After the copy, the scope therefore *owes* the operations that followed
the original error, and must reach them before it does anything new.
"""

import math
import re
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

from .._shared.errors import ReplayDiverged
from .records import FORMAT, STARTED_PREFIX, Record, Records, is_failed_child, is_finished, is_open, state_of

NEXT_WRITE = "write"
NEXT_RETURN = "return"
"""The values of `state.next` for a scope that went on after a failure without beginning an operation."""

# The keys of the children and cleanups that are identified by their input. The first group is the part before the
# digest.
_CHILD_KEYS = [
    re.compile(r"(call:.+:)[0-9a-f]{24}#\d+"),
    re.compile(r"(map:.+:)[0-9a-f]{24}#\d+/call:\d+#1"),
    re.compile(r"(step:start .+@)[0-9a-f]{24}(?::[0-9a-f]{24})?:\$start#\d+"),
    re.compile(r"(step:defer .+@)[0-9a-f]{24}#\d+"),
]
# Each try of a step may create a resource of its own, and defer or withdraw that resource's cleanup.
_CLEANUP_KEY = re.compile(r"step:(?:defer|withdraw) .+@")


@dataclass(eq=False)
class RaisedCopy:
    """The copy of a recorded error that the replay has raised."""

    record: Record
    error: BaseException
    # Whether the scope owes every later record, and not only the operation that came next.
    owes_all: bool
    # What the scope did next after the original error, until the scope has done so again.
    owed_next: str | None
    # The number of operations that had begun in the scope when the copy was raised.
    operations_begun: int

    def divergence(self) -> ReplayDiverged:
        error_type = (self.record.get("error") or {}).get("type", "an error")
        return ReplayDiverged(
            f"the step {self.record['name']!r} failed with {error_type} in an earlier attempt, and the handler "
            "took another path after the copy of that error. The copy may lack a class or a field: catch the "
            "error inside the step, and return what the handler needs. To run the step again, retry the task "
            f"with `from` set to {self.record['number']}",
            self.record["name"],
        )


def belongs_to_one_try(key: str, scope_key: str) -> bool:
    return bool(scope_key and _CLEANUP_KEY.match(key, len(scope_key) + 1))


def _has_child(record: Record) -> bool:
    """Returns whether the record of a call, or of the step that starts a child, may stand for a child task."""
    if record["kind"] == "step":
        return record["status"] not in ("caught", "failed", "withdrawn")
    state = state_of(record)
    return "requested" in state or (record["status"] != "withdrawn" and "rejected" not in state)


def _precedes_every_failure(record: Record, rerun_names: set[str], stored: Records) -> bool:
    """Returns whether the record would have stopped the task with `step_after_failure`, had it followed a failure."""
    return (
        stored.format_of(record["key"]) >= 2
        and record["kind"] in ("step", "call")
        and record["status"] == "completed"
        and not state_of(record).get("reverses_nothing")
        and record["name"] not in rerun_names
    )


def _standing_records(records: Sequence[Record], stored: Records) -> Iterator[tuple[Record, bool]]:
    """Yields the records that a replay may use, and whether unchanged code is certain to reach them.

    An operation that runs again may end differently. Whatever began between its failure and its new outcome belongs
    to an earlier try, for example to an `except` block.
    """
    # The `began` of the first operation that runs again, and the `order` of the last new outcome.
    rerun_began = 0
    horizon: float = 0
    # A pending operation has not run in this task, so the task's own records cannot belong to its earlier try.
    own_horizon: float = 0
    rerun_names: set[str] = set()
    for record in records:
        began = record.get("began", 0)
        is_parallel = began == rerun_began or _precedes_every_failure(record, rerun_names, stored)
        # A cleanup ran between catching an error and raising it again. The next try may not get that error.
        follows_error = record.get("cleanup") or state_of(record).get("optional")
        is_later = began >= (own_horizon if record.get("attempt") else horizon)
        runs_again = record["status"] in ("failed", "pending")
        # Changed code may replace a failed step, unless that would repeat the work inside it.
        has_work = runs_again and stored.has_completed_work(record["key"])
        if not follows_error and (is_finished(record) or is_open(record) or has_work):
            yield record, is_later or is_parallel

        if runs_again or record.get("tries", 1) > 1:
            if began >= horizon:
                rerun_began = began
            new_outcome = math.inf if runs_again else record.get("order", math.inf)
            horizon = max(horizon, new_outcome)
            if record["status"] != "pending":
                own_horizon = max(own_horizon, new_outcome)
            rerun_names.add(record["name"])


class RecordedPath:
    """The records that existed when one try of a scope began, and how far the try has followed them."""

    def __init__(self, scope_key: str, stored: Records) -> None:
        # A replay need not reach a steering message, or a record that an earlier replay skipped. The record
        # of a started child belongs to no operation.
        records = [
            record
            for record in stored.children_of(scope_key)
            if record["kind"] != "message"
            and not record.get("left_behind")
            and not record["key"].startswith(STARTED_PREFIX)
            and not belongs_to_one_try(record["key"], scope_key)
        ]
        # The kinds and names of the operations that ran at the same time as another one.
        self._parallel_names = {
            (record["kind"], record["name"])
            for earlier, later in pairwise(records)
            if later.get("began", 0) < earlier.get("order", math.inf)
            for record in (earlier, later)
        }
        self.has_overlapped = bool(self._parallel_names)
        self._stored = stored
        self._name_start = len(scope_key) + 1
        # The records that the try must still reach, by key.
        self._expected: dict[str, Record] = {}
        # Those of them that have or may have had an effect.
        self._expected_effects: dict[str, Record] = {}
        # The unreached records with an effect that are not expected, because they may belong to an earlier try.
        self._other_effects: dict[str, Record] = {}
        # The keys of the expected records, by name and digest.
        self._keys_by_work: defaultdict[tuple[str, str | None], list[str]] = defaultdict(list)
        # A retry drops an approval in order to ask again, and cannot reach the later records before the answer.
        # These are such records by key, each with the number of approvals that come first.
        self._conditional: dict[str, tuple[int, Record]] = {}
        self._answer_count = 0
        # A no may skip the remaining approvals, so all their records are expected, and only an approval may be new.
        self.has_denial = False
        for record, is_certain in _standing_records(records, stored):
            gaps = stored.gaps_before(record)
            if is_certain and gaps:
                self._conditional[record["key"]] = (gaps, record)
            elif is_certain:
                self._expect(record)
            elif not gaps and stored.has_effect(record):
                self._other_effects[record["key"]] = record
        self._initially_expected = set(self._expected)
        # The copies that the try has raised, by the key of their record.
        self._copies: dict[str, RaisedCopy] = {}
        self._copies_by_next: defaultdict[str | None, list[RaisedCopy]] = defaultdict(list)
        self._begun: Counter[str] = Counter()
        self._begun_count = 0

        # Children are grouped by the part of their keys before the digest of the input.
        self._unmatched_children: defaultdict[str, set[str]] = defaultdict(set)
        self._children_in_order: defaultdict[str, deque[Record]] = defaultdict(deque)
        for record in records:
            if (prefix := self._child_prefix(record["key"])) and _has_child(record):
                self._unmatched_children[prefix].add(record["key"])
                if stored.oldest_format < FORMAT:
                    self._children_in_order[prefix].append(record)

    # What the try does

    def begin(self, label: str) -> str:
        """Counts an operation, and returns the value of `state.next` that identifies the operation."""
        self._begun[label] += 1
        self._begun_count += 1
        return f"{label}#{self._begun[label]}"

    def reach(self, record: Record) -> None:
        self._stop_expecting(record["key"])
        if prefix := self._child_prefix(record["key"]):
            self._unmatched_children[prefix].discard(record["key"])
            # In the records of an old format, this child may have replaced an earlier one whose input had changed.
            in_order = self._children_in_order[prefix]
            while in_order and in_order[0]["number"] <= record["number"]:
                self._stop_expecting(in_order.popleft()["key"])

    def note_approval(self, is_granted: bool) -> None:
        self.has_denial |= not is_granted and bool(self._conditional)
        self._answer_count += 1
        for key, (gaps, record) in list(self._conditional.items()):
            if self.has_denial or gaps <= self._answer_count:
                del self._conditional[key]
                self._expect(record)

    def go_on(self, how: str) -> None:
        """Notes that the scope writes output or returns."""
        for copy in self._copies_by_next.pop(how, ()):
            copy.owed_next = None

    def raise_copy(self, record: Record, error: BaseException, is_exact: bool) -> None:
        if record["key"] in self._initially_expected:
            state = state_of(record)
            owes_all = not is_exact and not state.get("path_varies")
            copy = RaisedCopy(record, error, owes_all, state.get("next"), self._begun_count)
            self._copies[record["key"]] = copy
            self._copies_by_next[copy.owed_next].append(copy)

    def is_exact_copy(self, error: BaseException) -> bool:
        return not any(copy.error is error and copy.owes_all for copy in self._copies.values())

    # What the try has skipped

    def has_unmatched_child_like(self, key: str) -> bool:
        """Returns whether an unreached child has the same target as the new child with this key."""
        return bool(self._unmatched_children.get(self._child_prefix(key)))

    def owing_copy(self, kind: str = "", name: str = "") -> RaisedCopy | None:
        """Returns the latest copy after which the scope still owes something.

        Records with this kind and name do not count, because a loop may run its items in another order.
        """
        self._copies = {key: copy for key, copy in self._copies.items() if self._owes(copy)}
        return next((copy for copy in reversed(self._copies.values()) if self._owes(copy, kind, name)), None)

    def is_owing_after(self, key: str) -> bool:
        return key in self._copies and self._owes(self._copies[key])

    def copy_that_caused(self, error: BaseException) -> RaisedCopy | None:
        """Returns the copy that made the scope raise `error` where an earlier attempt went on."""
        for copy in reversed(self._copies.values()):
            is_raised_again = copy.error is error or copy.error is error.__cause__
            # For example, the handler has read a field that the copy lacks.
            is_reaction = copy.owes_all and copy.operations_begun == self._begun_count
            if (is_raised_again or is_reaction) and self._owes(copy):
                return copy
        return None

    def skipped_effects(self) -> list[Record]:
        """Returns the records that the try has yet to reach, and that have or may have had an effect."""
        return list(self._expected_effects.values())

    def effects_in_place_of(self, rerun: Record) -> list[Record]:
        """Returns the unreached work that was done while a failed or pending operation was left waiting.

        Either a parallel branch did that work, or other code did it instead of the operation.
        """
        runs_again = rerun.get("status") in ("failed", "pending") and not is_failed_child(rerun)
        if not runs_again or rerun["kind"] not in ("step", "call", "race"):
            return []

        def is_since(record: Record) -> bool:
            # A retry inherits the revisions, but not the numbers of the attempts.
            is_later_attempt = rerun["status"] == "pending" or record.get("attempt", 0) > rerun.get(
                "attempt", 0
            )
            return is_later_attempt and self._stored.revision_of_effect(record) > rerun["revision"]

        def is_other_item(record: Record) -> bool:
            return record["name"] == rerun["name"] and record.get("digest") != rerun.get("digest")

        unreached = chain(self._expected_effects.values(), self._other_effects.values())
        return [record for record in unreached if is_since(record) and not is_other_item(record)]

    def is_other_item(self, name: str, digest: str | None) -> bool:
        """Returns whether a new step is one of several parallel ones, and has other arguments than each unreached one.

        Otherwise the step could be a recorded one under another id.
        """
        # A record of an old format has no digest.
        has_lookalike = self._has_unreached(name, digest) or self._has_unreached(name, None)
        return ("step", name) in self._parallel_names and not has_lookalike

    def _expect(self, record: Record) -> None:
        self._expected[record["key"]] = record
        if self._stored.has_effect(record):
            self._expected_effects[record["key"]] = record
        self._keys_by_work[record["name"], record.get("digest")].append(record["key"])

    def _stop_expecting(self, key: str) -> None:
        for records in (self._expected, self._expected_effects, self._other_effects, self._conditional):
            records.pop(key, None)

    def _has_unreached(self, name: str, digest: str | None) -> bool:
        keys = self._keys_by_work.get((name, digest), [])
        while keys and keys[-1] not in self._expected:
            keys.pop()
        return bool(keys)

    def _owes(self, copy: RaisedCopy, kind: str = "", name: str = "") -> bool:
        if copy.owed_next:
            label, _, count = copy.owed_next.rpartition("#")
            if not label or self._begun[label] < int(count):
                return True
        return copy.owes_all and any(
            record.get("began", 0) >= copy.record.get("order", math.inf)
            and (record["kind"], record["name"]) != (kind, name)
            for record in reversed(self._expected.values())
        )

    def _child_prefix(self, key: str) -> str:
        matches = (pattern.fullmatch(key, self._name_start) for pattern in _CHILD_KEYS)
        return next((match[1] for match in matches if match), "")
