"""Keeps a call's record true while its child is requested. This module does no I/O.

No child may exist before a record says so. Otherwise a replay could not notice a changed input after a crash.
"""

from collections.abc import Callable

from .records import Record, Records, state_of


def is_binding(record: Record) -> bool:
    """Returns whether a child or a recorded rejection may depend on the call's input."""
    state = state_of(record)
    is_used = "child" in record or "requested" in state or "rejected" in state
    return bool(record) and (record["status"] != "withdrawn" or is_used)


def note_request(records: Records, key: str, write_running: Callable[[], object]) -> None:
    record = records.get(key)
    if not is_binding(record):
        write_running()
    elif record["status"] != "running":
        # The status stays, because the server and a replay build the request from it.
        records.put(key, {"state": {**state_of(record), "requested": True}})


def note_no_child(records: Records, key: str) -> None:
    """Call this if the request was not sent, was refused, or has had its child cancelled."""
    record = records.get(key)
    state = state_of(record).copy()
    if record["status"] == "running":
        records.put(key, {"status": "withdrawn"})
    elif state.pop("requested", False):
        records.put(key, {"state": state})
