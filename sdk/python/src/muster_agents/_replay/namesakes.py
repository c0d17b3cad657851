"""Decides which record belongs to which of the operations that share a name within a scope. It does no I/O.

While they begin in a fixed order, the nth gets the nth record, whatever its arguments are. Once the order is known to
vary, an operation gets the record with its own arguments, or a new one.
"""

import math
from collections import Counter, deque
from collections.abc import Iterator
from itertools import pairwise

from .._shared.errors import ReplayDiverged
from .records import Record, RecordState, state_of

PARTIAL = "?"
"""Begins the digest of arguments that do not tell all: there are none, or some cannot be compared."""


class Namesakes:
    def __init__(self, stem: str, recorded: list[Record]) -> None:
        self._stem = stem
        # Whether one began, after other work, while another was open. That order need not come again.
        self._is_unordered = any(state_of(record).get("unordered") for record in recorded)
        # Whether one has found its arguments at another place.
        self._is_reordered = False
        # Whether one has taken its place's record in spite of other arguments.
        self._is_numbered = False
        # The digests of the records that were taken in either of these ways. None may come again.
        self._overruled: set[str] = set()
        # Whether each began right after another operation, and while no namesake was open.
        self._is_sequential = True
        # The name of an effect that has found no record, and so was paid or sent in this attempt.
        self._new_effect = ""
        # Whether one of the records began before the one before it had ended.
        self._has_overlapped = any(
            b.get("began", 0) < a.get("order", math.inf) for a, b in pairwise(recorded)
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
        """Whether an operation whose arguments differ from its place's record can be given a key without waiting."""
        return self._is_unordered or self._is_reordered or self._is_numbered

    def begin(self, is_anchored: bool, digest: str | None = None) -> int:
        """Returns the operation's place. `is_anchored`: it begins right after another has begun or ended."""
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
        """What a replay has to know of the operations so far."""
        state: RecordState = {"unordered": True} if self._is_unordered else {}
        return {**state, "repeated": True} if self._calls[digest] > 1 else state

    def key_by_place(self, place: int) -> str:
        key = f"{self._stem}#{place}"
        return self._new_key(place) if key in self._taken else self._take(key)

    def key_by_digest_or_place(self, place: int, digest: str) -> str:
        """For sleeps, whose durations are often computed from the clock. So they tell apart only those that overlap."""
        is_by_place = not self._has_overlapped or self._at_place(place).get("digest") == digest
        match: Record = {} if is_by_place else self._match(digest)
        return self._take(match["key"]) if match else self.key_by_place(place)

    def key_of_variant(self, place: int, variant: str) -> str:
        """For calls that may differ in what their name lacks. An older library's records go by their place."""
        own = self._at_place(place)
        if own and state_of(own).get("variant", variant) == variant:
            return self._take(own["key"])
        for key, record in self._recorded.items():
            if key not in self._taken and state_of(record).get("variant") == variant:
                return self._take(key)
        return self._new_key(place)

    def key_of_step(self, place: int, digest: str, name: str, has_waited: bool) -> str:
        """Empty if that depends on whether others begin meanwhile. Once the caller has waited, it says so."""
        own = self._at_place(place)
        # A checkpoint has no digests.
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
        """Like `key_of_step`, for a charge or a message. Equal ones may take each other's records."""
        own = self._at_place(place)
        if match := own if own.get("digest") == digest else self._match(digest):
            self._is_reordered |= match is not own
            return self._take(match["key"])
        # In sequential code, a match at another place was an accident, and has left another record over.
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
        """A new effect beside a completed one that nothing has claimed may be the same one with other arguments."""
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
        """The first record with this digest that is not taken."""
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
