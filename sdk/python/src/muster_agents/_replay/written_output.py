"""Checks that the output which a replay drops is the output that readers have. This module does no I/O.

Each output mark is stored with a digest of what its scope wrote before the mark. If a replay has written
something else by then, the stream is *outdated*. The next attempt makes readers discard all output, and sends
it again.

A person may have answered a question because of the output before it. So a question's record has a digest
too, and a replay that differs from it stops. A replay does not enter a finished step, so the steps around the
question have such digests as well.
"""

from collections.abc import Sequence
from typing import Any, cast

from .._shared.errors import ReplayDiverged
from .._shared.parts import Part
from .._shared.values import digest, sorted_json
from .records import ROOT_KEY, Record, Records, RecordState, is_finished, state_of
from .scope import Scope
from .text_digest import TextDigest

# The fields of a record's `state` that say how much of its output is in the stream.
_STREAM_FIELDS = ("final", "relayed", "relayed_text", "restart", "has_invalid_text")


def _other_output(name: str) -> ReplayDiverged:
    return ReplayDiverged(
        f"the output before {name!r} differs from what the person who was asked saw. If the output can vary, as "
        "a model's response does, produce it in a step of its own",
        name,
    )


def _written_before(scope: Scope) -> str:
    return digest([outer.written_digest for outer in scope.path[:-1]])


def _cover_path(scope: Scope) -> None:
    """Stores the digests for a question and the steps around it. A replay enters a race, so a race needs none."""
    for outer in scope.path[1:]:
        if outer.operation.kind != "race":
            outer.state["written"] = _written_before(outer)


class WrittenOutput:
    def __init__(self, records: Records, task_ids: Sequence[str]) -> None:
        self._records = records
        self._own_id = task_ids[0]
        self._work_id = task_ids[-1]
        # Whether this replay has dropped output that readers do not have.
        self.has_unseen_output = False

        # An attempt may have died between storing a failure and going on. A retry (attempt 0) has a new stream.
        for record in list(records.all()):
            if (
                record["status"] == "caught"
                and record.get("attempt")
                and state_of(record).get("has_invalid_text")
            ):
                self.mark_outdated()

    @property
    def is_outdated(self) -> bool:
        return state_of(self._records.get(ROOT_KEY)).get("is_stream_outdated", False)

    def note_write(self, scope: Scope, part: Part) -> None:
        fields = cast(dict[str, Any], part)
        # Only live readers get a transient part.
        if fields.get("transient"):
            return

        # The handler may split the same text differently in each run, and a retry has another id.
        is_text = part["type"] in ("text", "reasoning")
        text = fields["text"] if is_text else sorted_json(part)
        if self._own_id != self._work_id:
            text = text.replace(self._own_id, self._work_id)
        if text:
            scope.written = scope.written or TextDigest()
            scope.written.add(text)

    def note_operation(self, parent: Scope, scope: Scope) -> None:
        """Call this when an operation has got its key. The parent stops replaying once it has reached its mark."""
        records = self._records
        written = parent.written_digest
        if parent.is_replaying:
            mark = records.marks.get(parent.key, ROOT_KEY)
            expected = records.written_before.get(mark)
            if scope.key == mark:
                parent.is_replaying = False
                if expected not in (None, written):
                    self._note_unseen_output()
            # Changed code may have put a new operation in the mark's place.
            elif expected == written and scope.operation.kind and not records.get(scope.key):
                parent.is_replaying = False
        records.written_before[scope.key] = written

    def settle_mark(self, scope: Scope) -> None:
        """Call this if a scope will not reach its mark."""
        if not scope.is_replaying:
            return
        expected = self._records.written_before.get(self._records.marks.get(scope.key, ROOT_KEY))
        has_changed = scope.has_dropped_output if expected is None else expected != scope.written_digest
        if has_changed:
            self._note_unseen_output()

    def check_question(self, scope: Scope, record: Record, unrepeatable_steps: set[Scope]) -> bool:
        """Notes what was written before a question. Returns True if the stream must restart before it is asked.

        Fails if the question was asked after other output, or if the restart would repeat a step around the question.
        """
        if record.get("status") in ("waiting", "completed", "caught"):
            self.check_seen(scope, record)
            return False

        enclosing = scope.path[:-1]
        for outer in enclosing:
            self.settle_mark(outer)
        if self.has_unseen_output and not unrepeatable_steps.isdisjoint(enclosing):
            raise _other_output(scope.operation.label)
        _cover_path(scope)
        return self.has_unseen_output

    def check_seen(self, scope: Scope, record: Record) -> None:
        """Fails if the recorded question, or one inside the recorded step, was asked after other output."""
        if seen := state_of(record).get("written"):
            if seen != _written_before(scope):
                raise _other_output(record["name"])
            _cover_path(scope)

    def restart_before_next_try(self, step: Scope, unrepeatable_steps: set[Scope]) -> bool:
        """Outdates the stream if a failed try has left permanent output. Returns whether it has done so.

        The next try may write something else. Once that try has begun, a restart would repeat its work, so the try
        could ask no question.
        """
        records = self._records
        has_output = any(
            f"{key}/".startswith(f"{step.key}/")
            and not is_finished(records.get(key))
            and records.written_before.get(mark)
            for key, mark in records.marks.items()
        )
        if not has_output or not unrepeatable_steps.isdisjoint(step.path):
            return False
        self.mark_outdated()
        return True

    def mark_outdated(self) -> None:
        if not self.is_outdated:
            self._put_handler_state({"is_stream_outdated": True})

    def forget_stream(self) -> list[Record]:
        """Removes from the records whatever says that output is in the stream. Returns the changed records."""
        records = self._records
        records.marks.clear()
        for record in list(records.all()):
            state = cast(dict[str, Any], state_of(record))
            if "marks" in record or not state.keys().isdisjoint(_STREAM_FIELDS):
                rest = {name: value for name, value in state.items() if name not in _STREAM_FIELDS}
                records.put(record["key"], {"marks": None, "state": cast(RecordState, rest) or None})
        return records.take_pending()

    def mark_current(self) -> list[Record]:
        """Returns the record to store together with the stream's restart."""
        self._put_handler_state(None)
        return self._records.take_pending()

    def _note_unseen_output(self) -> None:
        self.has_unseen_output = True
        self.mark_outdated()

    def _put_handler_state(self, state: RecordState | None) -> None:
        self._records.put(ROOT_KEY, {"kind": "handler", "name": "", "status": "running", "state": state})
