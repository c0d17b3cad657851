"""The interface through which an attempt reaches the server, and helpers for the server's times and errors."""

from collections.abc import Callable
from typing import Protocol

from .._replay.frames import Action, Frame
from .._replay.records import Record
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._shared.documents import TaskView
from .._shared.errors import MusterError
from .._shared.values import now_ms, timestamp_ms

# Smaller clock differences are ignored, because a task's `updated_at` may be a few milliseconds ahead of the
# server's own clock.
_SKEW_MS_MIN = 20


class Transport(Protocol):
    api: Api
    negotiator: Negotiator

    async def send(self, action: Action, payload: Frame) -> None: ...

    # Returns whether the worker is full, so that it can take a new task only if a running task leaves.
    def needs_slot(self) -> bool: ...

    # Returns the seconds to wait between two chunks of streamed output.
    def chunk_interval(self) -> float: ...


def server_clock(task: TaskView) -> Callable[[], int]:
    """Returns a clock that is not behind the server's.

    The end of a timeout is computed from this clock, but an event's timestamp comes from the server. If this
    clock were behind, the timeout would end too early, so an event that came in time could seem late.
    """
    behind_ms = timestamp_ms(task["updated_at"]) - now_ms() if "updated_at" in task else 0
    return now_ms if behind_ms < _SKEW_MS_MIN else lambda: now_ms() + behind_ms


def with_step_name(error: MusterError, records: list[Record]) -> MusterError:
    """Returns an error that names the step whose record the server rejected."""
    if not records or not (name := records[-1]["name"]):
        return error
    hint = ""
    if error.code == "payload_too_large":
        hint = (
            " The server setting `limits.step_result_bytes_max` is the maximum size of a step result. Store "
            "large data as a file."
        )
    return MusterError(f"step {name!r} cannot be stored: {error}{hint}", error.code, {"step": name})
