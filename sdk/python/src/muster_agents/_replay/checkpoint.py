"""Converts a checkpoint from an older release into step records.

Older releases of the library saved a task's progress as one checkpoint, with an entry for each operation. The
current release stores a separate record for each operation. The conversion lets it resume tasks that an older
release left waiting.
"""

import re
from typing import cast

from .._shared.documents import TaskError
from .._shared.values import Object, as_text
from .records import Kind, Record, RecordChanges, Records
from .results import encode_result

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


def import_checkpoint_entries(
    records: Records, entries: dict[str, Object], attempt: int, now: int
) -> list[Record]:
    """Adds a record for each checkpoint entry that has none yet, and returns the new records."""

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
        fields: RecordChanges = {"kind": cast(Kind, kind), "name": name, "tries": 1, "attempt": attempt}
        records.legacy_keys.add(key)
        records.put(key, fields | times | _record_fields_from_entry(entry), parent_key)

    for key in entries:
        add(key)
    return records.take_pending()
