"""The types of the messages that the server and a worker exchange about one attempt at a task.

The server sends an `Assignment` to give a task to the worker. The worker sends a `Frame` to stream output, to
renew its hold on the task, to release the task until a wait is over, or to end the task.

A *record* stores the progress or result of one operation on the server, so that a replay can skip the
operation.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, TypedDict

from .._shared.documents import Question, TaskError, TaskView
from .._shared.parts import Part
from .records import Record

if TYPE_CHECKING:
    from typing_extensions import NotRequired


Action = Literal["stream_chunk", "renew", "release", "complete", "fail"]


class RecordPage(TypedDict):
    records: list[Record]
    next: int | None


class _Checkpoint(TypedDict):
    state: object


class Assignment(TypedDict):
    task: TaskView
    attempt: int
    last_seq: int
    key_seed: str
    is_kept: NotRequired[bool]
    conversation: NotRequired[str | None]
    check_budget: NotRequired[bool]
    moved: NotRequired[bool]
    has_untrusted_user: NotRequired[bool]
    has_room: NotRequired[bool]
    records: NotRequired[RecordPage | None]
    # See _old_records/checkpoint.py.
    checkpoint: NotRequired[_Checkpoint | None]


class LogLine(TypedDict):
    id: str
    at_ms: int
    level: str
    message: str
    key: NotRequired[str]
    step: NotRequired[str]


WarningCode = Literal[
    "agent_not_found",
    "answer_truncated",
    "child_blocked",
    "history_shortened",
    "message_unread",
    "no_progress",
    "step_input_changed",
    "usage_missing",
]


class NewWarning(TypedDict):
    """The server has each code's text."""

    code: WarningCode
    # The name of what the warning concerns, such as a step.
    subject: str | None


class Claim(TypedDict):
    task_id: str
    attempt: int


class Seen(TypedDict, total=False):
    """The newest data of each kind that the worker knows the server has stored.

    After a database failover, the server checks that this data still exists. See testimony.py.
    """

    chunk_key: str
    record_number: int
    record_revision: int
    child_id: str
    # The question whose answer arrived last.
    question_id: str
    event_number: int


class FrameFields(TypedDict, total=False):
    records: list[Record]
    logs: list[LogLine]
    # For `stream_chunk`. A text part has its text in `content`.
    content: str
    part: Part
    idempotency_key: str
    resume: bool
    restart: bool
    # For `renew`.
    questions: list[Question]
    expires_ms: int | None
    needs_ms: int
    seen: Seen
    charged: str
    warnings: list[NewWarning]
    # For `release`. These fields say when the server should wake the task. `tasks` has the ids of the awaited
    # children, and `unanswered` has the ids of the awaited questions. `events` maps each awaited event name
    # to the last known event number.
    wake_at_first: bool
    wake_at_message: bool | None
    tasks: list[str]
    unanswered: list[str]
    events: dict[str, int] | None
    sleep_ms: int | None
    keep: bool
    delay_ms: int
    reason: str
    # For `complete` and `fail`.
    output: Any
    error: TaskError
    retry: bool
    retry_in_ms: int | None
    exhausted: bool
    diverged: bool


class Frame(Claim, FrameFields):
    """The payload of an `Action`."""
