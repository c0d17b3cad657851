"""What an attempt needs from its connection, and how it reads the server's times and refusals."""

from collections.abc import Callable
from typing import Protocol

from .._replay.frames import Action, Frame
from .._replay.records import Record
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._shared.documents import TaskView
from .._shared.errors import MusterError
from .._shared.values import ms_of, now_ms

# A task's `updated_at` may be a few milliseconds ahead of the server's own clock.
_SKEW_MS_MIN = 20


class Transport(Protocol):
    api: Api
    negotiator: Negotiator

    async def send(self, action: Action, payload: Frame) -> None: ...

    def needs_slot(self) -> bool: ...

    def chunk_interval(self) -> float: ...


def server_clock(task: TaskView) -> Callable[[], int]:
    """Timers are compared with the server's times. By a clock that is behind, a timely event would seem late."""
    behind_ms = ms_of(task["updated_at"]) - now_ms() if "updated_at" in task else 0
    return now_ms if behind_ms < _SKEW_MS_MIN else lambda: now_ms() + behind_ms


def refusal_of(error: MusterError, records: list[Record]) -> MusterError:
    """Names the step whose record the server has refused."""
    if not records or not (name := records[-1]["name"]):
        return error
    hint = (
        (
            " The server setting `limits.step_result_bytes_max` is the maximum size of a step result. Store "
            "large data as a file."
        )
        if error.code == "payload_too_large"
        else ""
    )
    return MusterError(f"step {name!r} cannot be stored: {error}{hint}", error.code, {"step": name})
