"""The interface through which an attempt reaches the server, and helpers for the server's times and errors."""

from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from .._replay.frames import Action, Frame
from .._replay.records import Record
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._shared.documents import TaskView
from .._shared.errors import MusterError
from .._shared.values import now_ms, timestamp_ms

if TYPE_CHECKING:
    from .attempt import Attempt

# Smaller clock differences are ignored, because a task's `updated_at` may be a few milliseconds ahead of the
# server's own clock.
_SKEW_MS_MIN = 20


class Transport(Protocol):
    api: Api
    negotiator: Negotiator
    # How far this machine's clock is known to be ahead of the server's.
    clock_lead_ms: int

    async def send(self, action: Action, payload: Frame) -> None: ...

    # Returns whether the worker is full, so that it can take a new task only if a running task leaves.
    def needs_slot(self) -> bool: ...

    # Returns the seconds to wait between two chunks of streamed output.
    def chunk_interval(self) -> float: ...

    # Returns whether the worker can keep another parked task in its memory.
    def can_keep(self) -> bool: ...

    # Frees a kept attempt's slot. Returns once the attempt has a claim and a slot again, or has ended.
    async def keep(self, attempt: "Attempt") -> None: ...


def server_clock(task: TaskView, lead_ms: int) -> Callable[[], int]:
    """Returns a clock that shows the server's time. Call this as soon as the task has arrived.

    The end of a timeout is computed from this clock, but an event's timestamp comes from the server. If the two
    clocks differed, an event could lose a race although it came in time.
    """
    # The task left the server some time ago, so it proves only how far this machine is behind.
    offset_ms = max(timestamp_ms(task["updated_at"]) - now_ms(), -lead_ms) if "updated_at" in task else 0
    return now_ms if abs(offset_ms) < _SKEW_MS_MIN else lambda: now_ms() + offset_ms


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
