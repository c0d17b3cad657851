"""Finds the right record for an operation in a replay, when several operations have the same name and parent.

For example, a handler may run the step "charge" once for each order. If these steps always begin in the same
sequence, the nth step gets the nth record, whatever its arguments are. Once the sequence is known to vary, a
step gets the record with the same *digest* (the hash of its arguments), or a new record.

Steps that charge money or send a message (*effects*) have stricter rules, because they must not be repeated.
"Matching" in docs/protocol/replay-contract.md gives the guarantees. This module does no I/O.
"""

import math
from collections import Counter, deque
from itertools import pairwise

from .._shared.errors import ReplayDiverged
from .captured import AmbiguousCapture, Captured, CapturedValues
from .records import Record, RecordState, state_of

PARTIAL_PREFIX = "?"
"""Marks a digest (a hash of a step's arguments) that is not enough to identify the step.

A digest gets this prefix if the step has no arguments, or if some of its arguments cannot be compared.
"""

_REORDERED = "started in a different order than in an earlier attempt"


class RecordMatcher:
    """Assigns record keys to the operations that share a name. `stem` is the part of the keys before `#`."""

    def __init__(self, stem: str, recorded: list[Record]) -> None:
        self._stem = stem
        # Whether a replay may start these operations in a different order. This becomes true if one of them
        # begins at an unpredictable moment, such as after a download, while another is still running.
        self.is_unordered = any(state_of(record).get("unordered") for record in recorded)
        # Whether an operation has used a record at a different position, because that record had the same
        # digest (hash of the arguments).
        self._is_reordered = False
        # Whether an operation has used the record at its own position, although that record had a different
        # digest.
        self._has_ignored_digest = False
        # The digests of the records that were matched by a guess, which means by position alone or by digest
        # alone. If a later operation has one of these digests, the guess may have been wrong, so the task
        # fails.
        self._blocked_digests: set[str] = set()
        # The name of a charge or message that matched no record, and was therefore made in this attempt.
        self._new_effect_name = ""
        # Whether any recorded operation began before the previous one had ended.
        self._has_overlapped = any(
            later.get("began", 0) < earlier.get("order", math.inf) for earlier, later in pairwise(recorded)
        )

        self._recorded = {record["key"]: record for record in recorded}
        self._by_digest: dict[str, deque[Record]] = {}
        self._used_keys: set[str] = set()
        self._digest_counts: Counter[str] = Counter()
        self._count = 0
        self._open_count = 0
        self._highest_number = 0

        for record in recorded:
            number = record["key"][len(stem) + 1 :]
            self._highest_number = max(self._highest_number, int(number) if number.isdecimal() else 0)
            if "digest" in record:
                self._by_digest.setdefault(record["digest"], deque()).append(record)
        self._captured_by_digest = {
            digest: CapturedValues(records)
            for digest, records in self._by_digest.items()
            if all("captured" in state_of(record) for record in records)
        }

    @property
    def is_decided(self) -> bool:
        """Whether the matcher already knows how to treat a step whose arguments differ from the recorded
        ones.

        Until the matcher knows, such a step must wait to see which other steps begin.
        """
        return self.is_unordered or self._is_reordered or self._has_ignored_digest

    def begin(self, has_fixed_start: bool, digest: str | None = None) -> int:
        """Counts a new operation and returns its position, starting at 1.

        `has_fixed_start` is true if the operation begins right after another operation began or ended.
        """
        self.is_unordered |= self._open_count > 0 and not has_fixed_start
        self._open_count += 1
        if digest:
            self._digest_counts[digest] += 1
        self._count += 1
        return self._count

    def end(self) -> None:
        self._open_count -= 1

    def state(self, digest: str) -> RecordState:
        """Returns the flags that a replay needs in order to match a record with this digest."""
        state: RecordState = {}
        if self.is_unordered:
            state["unordered"] = True
        if self._digest_counts[digest] > 1:
            state["repeated"] = True
        return state

    def key_by_position(self, position: int) -> str:
        key = f"{self._stem}#{position}"
        return self._new_key(position) if key in self._used_keys else self._use(key)

    def key_by_digest_or_position(self, position: int, digest: str) -> str:
        """Returns the record key for a sleep. A sleep's digest is its duration.

        Sleeps are normally matched by position, because a duration that is computed from the current time
        differs in a replay. They are matched by duration only if the recorded sleeps overlapped, since their
        order may then vary.
        """
        matches_by_position = (
            not self._has_overlapped or self._unused_record_at(position).get("digest") == digest
        )
        match: Record = {} if matches_by_position else self._find_by_digest(digest)
        return self._use(match["key"]) if match else self.key_by_position(position)

    def key_of_variant(self, position: int, variant: str) -> str:
        """Returns the key for a call. `variant` is a hash of the options that are not part of the call's name.

        A record of format 0 has no variant, and is matched by position.
        """
        expected = self._unused_record_at(position)
        if expected and state_of(expected).get("variant", variant) == variant:
            return self._use(expected["key"])
        for key, record in self._recorded.items():
            if key not in self._used_keys and state_of(record).get("variant") == variant:
                return self._use(key)
        return self._new_key(position)

    def key_of_step(self, position: int, digest: str, name: str, has_waited: bool) -> str:
        """Returns the key for a step, or an empty string if the match depends on which other steps begin
        soon.

        If the result is empty, the caller waits for those steps, and calls again with `has_waited` set.
        """
        expected = self._unused_record_at(position)
        # Records that were converted from a checkpoint have no digest.
        if expected and "digest" not in expected:
            return self._use(expected["key"])
        if digest in self._blocked_digests:
            raise _ambiguous_steps_error(name, _REORDERED)
        if self.is_unordered:
            return self._key_in_any_order(position, digest, name)
        if expected.get("digest") == digest:
            return self._use(expected["key"])

        match = self._find_by_digest(digest)
        # The steps seem to have changed places. A digest that several steps shared cannot show that.
        if match and not state_of(match).get("repeated"):
            self._is_reordered = True
            self._blocked_digests.add(digest)
            return self._use(match["key"])

        # Once steps have changed places, the record at this position probably belongs to another step.
        if not expected or self._is_reordered:
            return self._new_key(position)
        # The step with the recorded arguments may be about to begin, so wait for it. If it does not begin,
        # assume that only the arguments changed, and use the record so that the work is not repeated.
        if not has_waited and not self._has_ignored_digest:
            return ""

        self._has_ignored_digest = True
        if expected["digest"] not in self._digest_counts:
            self._blocked_digests.add(expected["digest"])
        return self._use(expected["key"])

    def key_of_closure(
        self, position: int, digest: str, name: str, has_waited: bool, captured: Captured
    ) -> str:
        """Like `key_of_step`, but the captured values choose among the records with the step's digest."""
        values = self._captured_by_digest.get(digest)
        if not values:
            return self.key_of_step(position, digest, name, has_waited)
        try:
            key = values.find(captured, self._used_keys)
        except AmbiguousCapture:
            raise _ambiguous_steps_error(name, _REORDERED) from None

        if key:
            values.is_reordered |= self._recorded[key] is not self._find_by_digest(digest)
            self._use(key)
        elif values.is_reordered:
            key = self._new_key(position)
        else:
            key = self.key_of_step(position, digest, name, has_waited)
        values.note_use(key, captured)
        return key

    def key_of_effect(self, position: int, digest: str, name: str, has_waited: bool) -> str:
        """Like `key_of_step`, for a charge or a message.

        Two of these operations with equal arguments are interchangeable, so each may use the other's record.
        """
        expected = self._unused_record_at(position)
        match = expected if expected.get("digest") == digest else self._find_by_digest(digest)
        if match:
            self._is_reordered |= match is not expected
            return self._use(match["key"])

        # No record has these arguments, but the calls seem to be in their original order. An unfinished record
        # then keeps its idempotency key. With a finished one, the caller checks whether the arguments may differ.
        if expected and not self.is_unordered and not self._is_reordered:
            if not has_waited and not self.is_decided:
                return ""
            self._has_ignored_digest = True
            self._blocked_digests.add(expected["digest"])
            return self._use(expected["key"])

        if digest in self._blocked_digests:
            raise _repeated_effect_error(name, "would repeat")
        self._new_effect_name = name
        return self._new_key(position)

    def check_effects(self) -> None:
        """Fails if this attempt made a new charge or message, and also left a completed record unused.

        The new charge or message may be a duplicate of the recorded one, with different arguments.
        """
        if self.unmatched_effects():
            raise _repeated_effect_error(self._new_effect_name, "may have repeated")

    def unmatched_effects(self) -> list[Record]:
        """Returns the completed records that a new charge or message of this attempt may duplicate."""
        if not self._new_effect_name:
            return []
        unused = (record for key, record in self._recorded.items() if key not in self._used_keys)
        return [record for record in unused if record["status"] == "completed"]

    def _key_in_any_order(self, position: int, digest: str, name: str) -> str:
        # Different steps can share a partial digest. Without positions, their results could be swapped.
        recorded_count = len(self._by_digest.get(digest, ()))
        if (
            digest.startswith(PARTIAL_PREFIX)
            and digest in self._by_digest
            and max(recorded_count, self._digest_counts[digest]) > 1
        ):
            raise _ambiguous_steps_error(
                name, "can start in any order, and a replay cannot distinguish them by their arguments"
            )
        match = self._find_by_digest(digest)
        return self._use(match["key"]) if match else self._new_key(position)

    def _unused_record_at(self, position: int) -> Record:
        key = f"{self._stem}#{position}"
        return {} if key in self._used_keys else self._recorded.get(key, {})

    def _find_by_digest(self, digest: str) -> Record:
        """Returns the first unused record with this digest, or an empty record."""
        candidates = self._by_digest.get(digest)
        while candidates and candidates[0]["key"] in self._used_keys:
            candidates.popleft()
        return candidates[0] if candidates else {}

    def _new_key(self, position: int) -> str:
        key = f"{self._stem}#{position}"
        if key not in self._used_keys and key not in self._recorded:
            return self._use(key)
        self._highest_number = max(self._highest_number, self._count) + 1
        return self._use(f"{self._stem}#{self._highest_number}")

    def _use(self, key: str) -> str:
        self._used_keys.add(key)
        return key


def _ambiguous_steps_error(name: str, problem: str) -> ReplayDiverged:
    return ReplayDiverged(
        f"the steps named {name!r} {problem}: give each step an id, or pass each step different arguments",
        name,
    )


def changed_effect_error(name: str) -> ReplayDiverged:
    return _repeated_effect_error(name, "would replace")


def _repeated_effect_error(name: str, problem: str) -> ReplayDiverged:
    return ReplayDiverged(
        f"the call {name!r} {problem} a call from an earlier attempt, because the arguments or the order of "
        "the calls changed. If the arguments can vary, compute them in a step. If the calls run in "
        "parallel, put each call in its own step with a unique `id`",
        name,
    )
