"""Decides which output is sent, held or dropped, and what the checkpoint holds. It does no I/O."""

from collections import Counter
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
        self._failures: dict[str, BaseException] = {}
        self._latest_failures: set[str] = set()

    def checkpoint(self) -> Object:
        return {"entries": dict(self.entries), "marks": dict(self._marks)}

    def enter(self, parent: Scope, name: str) -> Scope:
        key = parent.next_key(name)
        parent.is_replaying &= self._marks.get(parent.key) != key
        parent.open_operations += 1
        scope = Scope(key, parent, key in self._marks)
        self.operations.add(scope)
        self._latest_failures.clear()
        return scope

    def leave(self, scope: Scope) -> None:
        parent = scope.parent or self.root
        parent.open_operations -= 1
        self.operations.remove(scope)
        if self._writer is scope:
            self._writer = parent if parent in self.operations else self.root

    def write(self, scope: Scope, part: Object) -> None:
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

    def may_commit(self, scope: Scope) -> bool:
        """A step would also keep the unfinished output of another branch."""
        return self._writer in scope.path()

    def commit(self, scope: Scope, entry: Object) -> None:
        self.entries[scope.key] = entry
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
        return [] if self.is_working() else [scope.wait for scope in self.operations if scope.wait]

    def is_working(self) -> bool:
        return any(not scope.wait and not scope.open_operations for scope in self.operations)

    def note_failure(self, scope: Scope, error: BaseException) -> None:
        self._failures[scope.key] = error
        self._latest_failures.add(scope.key)

    def forget_failures(self, cause: BaseException) -> bool:
        """Lets the next try repeat the failed steps that the handler has not dealt with."""
        causes = (cause, cause.__cause__, cause.__context__, *getattr(cause, "exceptions", ()))
        keys = {key for key, error in self._failures.items() if error in causes} | self._latest_failures
        for key in keys:
            del self.entries[key]
        return bool(keys)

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
