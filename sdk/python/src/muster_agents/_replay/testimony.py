"""Keeps an attempt's *testimony*: a note of the newest data that the worker knows the server has stored.

A database failover can lose the newest writes. So the worker sends its testimony (`Seen`) when it reconnects,
or when the server asks. The server then looks for that data in the database. The attempt, which is the
current run of the task, continues only if nothing is missing.
"""

from .frames import FrameFields, Seen


def note_request(seen: Seen, fields: FrameFields) -> None:
    """Notes the highest event number in the step records of a request that is about to be sent.

    The worker has already received those events, so they count even if the request fails.
    """
    for record in fields.get("records", ()):
        if number := record.get("event"):
            seen["event_number"] = max(number, seen.get("event_number", 0))


def note_acknowledgement(seen: Seen, fields: FrameFields) -> None:
    # The server acknowledges an empty chunk without storing it, so such a chunk must not be noted.
    if "idempotency_key" in fields and (fields.get("content") or "part" in fields):
        seen["chunk_key"] = fields["idempotency_key"]

    if records := fields.get("records"):
        seen["record_number"] = records[-1]["number"]
        seen["record_revision"] = records[-1]["revision"]
