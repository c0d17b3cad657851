"""Matches operations that have the same name and the same parent to their step records. This module does no
I/O.

As long as the operations begin in a fixed order, the nth operation gets the nth record, whatever its
arguments are. Once the order is known to vary, an operation gets the record with the same digest (the hash of
its arguments), or a new record. "Matching" in docs/replay-contract.md has the rules.
"""

import math
from collections import Counter, deque
from collections.abc import Iterator
from itertools import pairwise

from .._shared.errors import ReplayDiverged
from .records import Record, RecordState, state_of

PARTIAL = "?"
"""The prefix of a digest that does not identify a step, because it has no arguments or some cannot be compared."""


class Namesakes:
    """Assigns the record keys for one name. `stem` is the part of those keys before the `#`."""

    def __init__(self, stem: str, recorded: list[Record]) -> None:
        self._stem = stem
        # Whether an operation began at an unpredictable point while another was open, so a replay may swap
        # them.
        self._is_unordered = any(state_of(record).get("unordered") for record in recorded)
        # Whether an operation has matched a record at another position by its digest.
        self._is_reordered = False
        # Whether an operation has matched the record at its position although the digests differ.
        self._is_numbered = False
        # The digests of the records that were matched by one of those two guesses. If a later operation has
        # such a digest, the guess may have been wrong, and the task fails.
        self._overruled: set[str] = set()
        # Whether every operation so far began at a fixed point, and while no other one with this name was
        # open.
        self._is_sequential = True
        # The name of a charge or message that matched no record, and was therefore made in this attempt.
        self._new_effect = ""
        # Whether any recorded operation began before the previous one had ended.
        self._has_overlapped = any(
            later.get("began", 0) < earlier.get("order", math.inf) for earlier, later in pairwise(recorded)
        )

        self._recorded = {record["key"]: record for record in recorded}
        self._by_digest: dict[str, deque[Record]] = {}
        self._taken: set[str] = set()
        self._calls: Counter[str] = Counter()
        self._count = 0
        self._open = 0
        self._highest = 0

        for record in recorded:
            number = record["key"][len(stem) + 1 :]
            self._highest = max(self._highest, int(number) if number.isdecimal() else 0)
            if "digest" in record:
                self._by_digest.setdefault(record["digest"], deque()).append(record)

    @property
    def is_decided(self) -> bool:
        """Whether an operation whose digest differs from the record at its position can be matched without
        waiting.
        """
        return self._is_unordered or self._is_reordered or self._is_numbered

    def begin(self, is_anchored: bool, digest: str | None = None) -> int:
        """Counts a new operation and returns its position, starting at 1.

        `is_anchored` is true if the operation begins right after another operation began or ended.
        """
        self._is_unordered |= self._open > 0 and not is_anchored
        self._is_sequential &= self._open == 0 and is_anchored
        self._open += 1
        if digest:
            self._calls[digest] += 1
        self._count += 1
        return self._count

    def end(self) -> None:
        self._open -= 1

    def state(self, digest: str) -> RecordState:
        """Returns the flags that a replay needs in order to match a record with this digest."""
        state: RecordState = {}
        if self._is_unordered:
            state["unordered"] = True
        if self._calls[digest] > 1:
            state["repeated"] = True
        return state

    def key_by_place(self, place: int) -> str:
        key = f"{self._stem}#{place}"
        return self._new_key(place) if key in self._taken else self._take(key)

    def key_by_digest_or_place(self, place: int, digest: str) -> str:
        """Returns the key for a sleep, whose digest is its duration.

        Durations are often computed from the current time, so they are only compared if the recorded sleeps
        overlapped.
        """
        is_by_place = not self._has_overlapped or self._at_place(place).get("digest") == digest
        match: Record = {} if is_by_place else self._match(digest)
        return self._take(match["key"]) if match else self.key_by_place(place)

    def key_of_variant(self, place: int, variant: str) -> str:
        """Returns the key for a call. `variant` is a hash of the options that are not part of the call's
        name.

        Older releases recorded no variant, so their records are matched by position.
        """
        own = self._at_place(place)
        if own and state_of(own).get("variant", variant) == variant:
            return self._take(own["key"])
        for key, record in self._recorded.items():
            if key not in self._taken and state_of(record).get("variant") == variant:
                return self._take(key)
        return self._new_key(place)

    def key_of_step(self, place: int, digest: str, name: str, has_waited: bool) -> str:
        """Returns the key for a step, or an empty string if the match depends on which other steps begin
        soon.

        After an empty string, the caller waits for those steps and calls again with `has_waited`.
        """
        own = self._at_place(place)
        # Records that were converted from a checkpoint have no digest.
        if own and "digest" not in own:
            return self._take(own["key"])
        if digest in self._overruled:
            raise _diverged(name, "started in a different order than in an earlier attempt")
        if self._is_unordered:
            return self._key_in_any_order(place, digest, name)
        if own.get("digest") == digest:
            return self._take(own["key"])

        match = self._match(digest)
        if match and not state_of(match).get("repeated"):
            self._is_reordered = True
            self._overruled.add(digest)
            return self._take(match["key"])

        if not own or self._is_reordered:
            return self._new_key(place)
        if not has_waited and not self._is_numbered:
            return ""

        self._is_numbered = True
        if own["digest"] not in self._calls:
            self._overruled.add(own["digest"])
        return self._take(own["key"])

    def key_of_effect(self, place: int, digest: str, name: str, has_waited: bool) -> str:
        """Like `key_of_step`, for a charge or a message. Those with equal arguments may swap their records."""
        own = self._at_place(place)
        match = own if own.get("digest") == digest else self._match(digest)
        if match:
            self._is_reordered |= match is not own
            return self._take(match["key"])

        # In sequential code, an earlier match at another position was a coincidence, and has left a record
        # unused.
        if self._is_sequential and f"{self._stem}#{place}" in self._taken:
            own = next(self._untaken(), own)

        if own and not self._is_unordered and (self._is_sequential or not self._is_reordered):
            if not has_waited and not self.is_decided:
                return ""
            self._is_numbered = True
            self._overruled.add(own["digest"])
            return self._take(own["key"])

        if digest in self._overruled:
            raise _repeated(name, "would repeat")
        self._new_effect = name
        return self._new_key(place)

    def check_effects(self) -> None:
        """Fails if a new charge or message was made while a completed record is unused.

        The new one may be a repetition of the recorded one with different arguments.
        """
        if self._new_effect and any(record["status"] == "completed" for record in self._untaken()):
            raise _repeated(self._new_effect, "may have repeated")

    def _untaken(self) -> Iterator[Record]:
        return (record for key, record in self._recorded.items() if key not in self._taken)

    def _key_in_any_order(self, place: int, digest: str, name: str) -> str:
        alike = len(self._by_digest.get(digest, ()))
        if digest.startswith(PARTIAL) and digest in self._by_digest and max(alike, self._calls[digest]) > 1:
            raise _diverged(
                name, "can start in any order, and a replay cannot distinguish them by their arguments"
            )
        match = self._match(digest)
        return self._take(match["key"]) if match else self._new_key(place)

    def _at_place(self, place: int) -> Record:
        key = f"{self._stem}#{place}"
        return {} if key in self._taken else self._recorded.get(key, {})

    def _match(self, digest: str) -> Record:
        """Returns the first unused record with this digest, or an empty record."""
        alike = self._by_digest.get(digest)
        while alike and alike[0]["key"] in self._taken:
            alike.popleft()
        return alike[0] if alike else {}

    def _new_key(self, place: int) -> str:
        key = f"{self._stem}#{place}"
        if key not in self._taken and key not in self._recorded:
            return self._take(key)
        self._highest = max(self._highest, self._count) + 1
        return self._take(f"{self._stem}#{self._highest}")

    def _take(self, key: str) -> str:
        self._taken.add(key)
        return key


def _diverged(name: str, what: str) -> ReplayDiverged:
    return ReplayDiverged(
        f"the steps named {name!r} {what}: give each step an id, or pass each step different arguments"
    )


def _repeated(name: str, what: str) -> ReplayDiverged:
    return ReplayDiverged(
        f"the call {name!r} {what} a call from an earlier attempt, because the arguments or the order of "
        "the calls changed. If the arguments can vary, compute them in a step. If the calls run in "
        "parallel, put each call in its own step with a unique `id`"
    )
