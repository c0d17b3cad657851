"""Remembers the last things that the server has confirmed to an attempt.

A database failover can lose the newest commits. The worker shows the server this testimony when it reconnects,
or when the server asks. The attempt continues only if the database still has everything.
"""

from .frames import FrameFields, Seen


def note_request(seen: Seen, fields: FrameFields) -> None:
    """Notes the events that a request's records have received. An event counts even if the request fails."""
    for record in fields.get("records", ()):
        if number := record.get("event"):
            seen["event_number"] = max(number, seen.get("event_number", 0))


def note_acknowledgement(seen: Seen, fields: FrameFields) -> None:
    # The server acknowledges an empty chunk without storing it.
    if "idempotency_key" in fields and (fields.get("content") or "part" in fields):
        seen["chunk_key"] = fields["idempotency_key"]

    if records := fields.get("records"):
        seen["record_number"] = records[-1]["number"]
        seen["record_revision"] = records[-1]["revision"]
