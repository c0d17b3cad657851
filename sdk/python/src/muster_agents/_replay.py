"""Decides which output is sent, held or dropped, and what the checkpoint holds. It does no I/O."""

import bisect
import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from ._errors import Fatal
from ._outbox import Outbox
from ._values import Object


@dataclass(frozen=True)
class Wait:
    question: Object | None = None
    child: str | None = None
    until: float | None = None


@dataclass(eq=False)
class Scope:
    """The handler, or one of its operations: a step, question, call or sleep. Steps may contain others."""

    key: str
    parent: "Scope | None"
    is_replaying: bool
    has_dropped: bool = False
    open_operations: int = 0
    occurrences: Counter[str] = field(default_factory=Counter)
    held: list[Object] = field(default_factory=list)
    wait: Wait | None = None
    is_failing: bool = False
    # The operation's place among the operations that ended in earlier attempts.
    order: float = math.inf

    def path(self) -> list["Scope"]:
        """From the handler down to this scope."""
        return [*self.parent.path(), self] if self.parent else [self]

    def next_key(self, name: str) -> str:
        self.occurrences[name] += 1
        return f"{self.key}/{name}#{self.occurrences[name]}"


class Replay:
    def __init__(self, checkpoint: Any) -> None:
        saved = checkpoint if isinstance(checkpoint, dict) else {}
        self.outbox = Outbox()
        # By an operation's key. An entry is replaced and never changed, since unsent checkpoints share it.
        self.entries: dict[str, Object] = saved.get("entries", {})
        # By a scope's key, the operation before which the stream has all of that scope's output.
        self._marks: dict[str, str] = saved.get("marks", {})
        self._restored = set(self.entries)
        self.root = Scope("", None, "" in self._marks)
        self.operations: set[Scope] = set()
        # The scope whose output follows the stream's last step.
        self._writer = self.root
        self._failures: dict[Scope, BaseException] = {}
        self._latest_failures: set[Scope] = set()
        # Whether a step has failed since the stream's last step, and which messages were taken since then.
        self._has_failed = False
        self._unfinished_messages: set[str] = set()
        # The operations' keys in the order of their beginning, and how many had begun at the handler's last write.
        self._begun: list[str] = []
        self._last_write: int | None = None
        self._open_orders: list[float] = []
        self._last_order: int = max((entry.get("order", 0) for entry in self.entries.values()), default=0)

    def checkpoint(self, *, with_step: bool = True) -> Object:
        entries = {
            key: entry
            for key, entry in self.entries.items()
            if with_step or key not in self._unfinished_messages
        }
        return {"entries": entries, "marks": dict(self._marks)}

    def enter(self, parent: Scope, name: str) -> Scope:
        key = parent.next_key(name)
        parent.is_replaying &= self._marks.get(parent.key) != key
        parent.open_operations += 1
        scope = Scope(key, parent, key in self._marks)
        scope.order = self.entries.get(key, {}).get("order", math.inf)
        bisect.insort(self._open_orders, scope.order)
        self._begun.append(key)
        self.operations.add(scope)
        self._latest_failures.clear()
        return scope

    def may_leave(self, scope: Scope) -> bool:
        """Operations end in the same order in every attempt, so that those after them begin in the same order."""
        return scope.order == self._open_orders[0]

    def leave(self, scope: Scope, has_outcome: bool) -> None:
        self._open_orders.remove(scope.order)
        if has_outcome and scope.key in self.entries and scope.order == math.inf:
            self._last_order += 1
            self.entries[scope.key] = {**self.entries[scope.key], "order": self._last_order}
        if scope in self._failures:
            self._latest_failures.add(scope)
        (scope.parent or self.root).open_operations -= 1
        self.operations.remove(scope)
        self._stop_writing(scope)

    def _stop_writing(self, scope: Scope) -> None:
        if self._writer is scope:
            self._writer = scope.parent if scope.parent in self.operations else self.root

    def write(self, scope: Scope, part: Object) -> None:
        if scope is self.root:
            self._last_write = len(self._begun)
        if scope.is_replaying:
            scope.has_dropped = True
        elif scope.open_operations:
            raise Fatal(
                "a write outside a step cannot be ordered while parallel branches run: move it into a step"
            )
        elif self._writer is scope or all(
            outer.open_operations <= 1 and not outer.held for outer in scope.path()
        ):
            self._writer = scope
            self.outbox.add(part)
        else:
            scope.held.append(part)

    def take_message(self, key: str, message: Object) -> None:
        """Taking a message ends no step, since a listener takes messages in the middle of other output."""
        self.entries[key] = {"message": message["id"], "value": message["content"]}
        self._unfinished_messages.add(key)
        self.outbox.add({"type": "message", "id": message["id"], "text": message["content"]})

    def may_commit(self, scope: Scope) -> bool:
        """A step would also keep the unfinished output of another branch."""
        return self._writer in scope.path()

    def commit(self, scope: Scope, entry: Object) -> None:
        self.entries[scope.key] = entry
        if self._has_failed and "value" in entry and not scope.held and self._writer is not scope:
            # The try may be about to fail, and the next must be able to take the failed step's output back.
            return self.outbox.add_checkpoint(self.checkpoint(with_step=False))
        self._has_failed = False
        self._unfinished_messages.clear()
        for outer in scope.path():
            for part in outer.held:
                self.outbox.add(part)
            outer.held.clear()
            if outer.parent and not outer.parent.is_replaying:
                self._marks[outer.parent.key] = outer.key
        self._writer = self.root
        self.outbox.add_step(self.checkpoint())

    def waits(self) -> list[Wait]:
        """What the handler waits for; nothing while any of its operations is at work."""
        return [] if any(self.working()) else [scope.wait for scope in self.operations if scope.wait]

    def working(self) -> Iterator[Scope]:
        return (scope for scope in self.operations if not scope.wait and not scope.open_operations)

    def note_failure(self, scope: Scope, entry: Object, error: BaseException) -> None:
        """If the handler deals with the error and goes on, a replay has to take the same way."""
        self.entries[scope.key] = entry
        self._failures[scope] = error
        self._has_failed = True
        self._stop_writing(scope)

    def prepare_retry(self, cause: BaseException) -> None:
        """Lets the next try repeat the failed steps that were not dealt with, and take another way after them."""
        causes = (cause, cause.__cause__, cause.__context__, *getattr(cause, "exceptions", ()))
        for scope, error in self._failures.items():
            if error in causes or scope in self._latest_failures:
                del self.entries[scope.key]
                self._move_mark_back(scope.parent or self.root, self._begun.index(scope.key))
        # The operations after the last write may be those of `except` or `finally`.
        if self._last_write is not None:
            self._move_mark_back(self.root, self._last_write)
        elif not self.root.is_replaying:
            self._marks.pop(self.root.key, None)

    def _move_mark_back(self, scope: Scope, place: int) -> None:
        if self._marks.get(scope.key) in self._begun[place:]:
            self._marks[scope.key] = self._begun[place]

    def check_output(self, scope: Scope) -> None:
        """A scope that ends before its mark has dropped output which the stream does not have."""
        if scope.is_replaying and scope.has_dropped:
            raise self._diverged(scope)

    def check_waits(self) -> None:
        """A handler that waits for something new before its mark would do so in every replay."""
        for scope in self.operations:
            if scope.wait and scope.key not in self._restored:
                for outer in scope.path():
                    if outer.is_replaying:
                        raise self._diverged(outer)

    def _diverged(self, scope: Scope) -> Fatal:
        return Fatal(
            f"the replay did not reach {self._marks[scope.key]}, as an earlier attempt did: "
            "put what differs between runs into a step"
        )
