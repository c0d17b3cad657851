"""Converts a checkpoint into step records of format 0.

A checkpoint is one document with an entry for each of the task's operations. The record of a step or a call that
comes from such an entry has no digest (hash of the arguments), and no output.
"""

import re
from collections.abc import Sequence
from typing import cast

from .._replay.records import Kind, Record, RecordChanges, Records
from .._replay.results import encode_result
from .._shared.documents import TaskError
from .._shared.values import Object, as_text

# The groups are the key of the enclosing operation, then the kind and the name of the operation itself.
_KEY_PATTERN = re.compile(r"(.*#\d+|)/(step|question|call|sleep|messages):?(.*?)#\d+(?:/\d+)?", re.DOTALL)


def _record_fields_from_entry(entry: Object) -> RecordChanges:
    match entry:
        case {"message": message, "value": text}:
            return {"kind": "message", "status": "completed", "result": text, "state": {"message": message}}
        case {"question": question, "digest": digest, "answer": answer}:
            kind: Kind = "approval" if isinstance(answer.get("value"), bool) else "question"
            fields: RecordChanges = {
                "kind": kind,
                "status": "completed",
                "question": question,
                "digest": digest,
            }
            return fields | encode_result("an answer", answer)
        case {"question": question, "digest": digest}:
            return {"status": "waiting", "question": question, "digest": digest}
        case {"child": child}:
            return {"status": "waiting", "child": child, "state": {"text": entry.get("text")}}
        case {"until": until}:
            return {"status": "completed" if "order" in entry else "waiting", "state": {"until": until}}
        case {"error": error}:
            task_error: TaskError = {"message": error.get("message")}
            return {"status": "caught", "error": task_error, "state": {"thrown": as_text(error)}}
        case {"cancelled_after": seconds}:
            return {"status": "withdrawn", "state": {"cancelled_after": seconds}}
        case {"value": value}:
            return {"status": "completed", **encode_result("a result", value)}
    return {"status": "running"}


def is_from_checkpoint(record: Record) -> bool:
    """Returns whether a checkpoint's entry became this record of a step or a call."""
    return "digest" not in record


def is_ended_call(record: Record) -> bool:
    """Returns whether a call had ended in the checkpoint. Its record is still "waiting", but has an `order`."""
    return record.get("kind") == "call" and record["status"] == "waiting" and "order" in record


def records_with_checkpoint(stored: Sequence[Record], checkpoint: object, attempt: int, now: int) -> Records:
    """Returns the stored records, and a pending record for each of the checkpoint's entries that has none yet."""
    saved = checkpoint if isinstance(checkpoint, dict) else {}
    entries: dict[str, Object] = saved.get("entries", {})
    records = Records(stored, saved.get("marks", {}))
    saving_attempt = max(attempt - 1, 1)

    def add(key: str) -> None:
        if records.get(key) or not (key_match := _KEY_PATTERN.fullmatch(key)):
            return

        parent_key, kind, name = key_match.groups()
        add(parent_key)
        entry = entries.get(key, {})
        order = entry.get("order")
        times: RecordChanges = {
            "started_ms": now,
            "ended_ms": order and now,
            "began": (order or 1) - 1,
            "order": order,
        }
        fields: RecordChanges = {
            "kind": cast(Kind, kind),
            "name": name,
            "tries": 1,
            "attempt": saving_attempt,
        }
        records.stored_formats[key] = 0
        records.put(key, fields | times | _record_fields_from_entry(entry), parent_key)

    for key in entries:
        add(key)
    return records
