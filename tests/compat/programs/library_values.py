"""An instance of each public class of the Python library that can be stored. Records name them by module."""

from datetime import datetime, timezone

from muster_agents import BulkResult, Event, Fatal, MapResult, ScheduledBy, Step, Winner

EVENT = Event("paid", {"order": 7}, b'{"order": 7}', {"x-signature": "s1"})
LIBRARY_VALUES: dict[str, object] = {
    "Event": EVENT,
    "Winner": Winner("event", EVENT),
    "MapResult": MapResult(0, "page", "summary"),
    "ScheduledBy": ScheduledBy("digest", datetime(2026, 1, 2, 8, tzinfo=timezone.utc)),
    "BulkResult": BulkResult(3, 2),
    "Step": Step("charge", id=7, retries=2),
}


def check(name: str, actual: object, expected: object) -> str:
    """Fails the task unless both have the same value and class. Returns the name."""
    if type(actual) is not type(expected) or actual != expected:
        raise Fatal(f"{name} came back as {actual!r} instead of {expected!r}")
    return name
