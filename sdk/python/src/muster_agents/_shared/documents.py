"""Types for the server's JSON documents, with the fields that the library uses.

docs/openapi.json describes the documents in full.

These types are internal. Public methods return the plain dict type `Object` instead, because type checkers
reject a TypedDict where a program expects a `dict`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, TypedDict, cast

from .parts import Part
from .values import Object

if TYPE_CHECKING:
    from typing_extensions import NotRequired


TaskStatus = Literal["pending", "in_progress", "completed", "failed", "cancelled"]


class TaskError(TypedDict, total=False):
    type: str
    message: str
    details: Object


class Question(TypedDict, total=False):
    id: str
    kind: Literal["approval", "input", "tool"]
    prompt: str
    to: str
    call: str
    ends_step: bool


class Answer(TypedDict, total=False):
    value: Any
    error: Any
    reason: str


class TaskSummary(TypedDict):
    id: str
    capability: str
    status: TaskStatus


class TaskHold(TypedDict, total=False):
    """Says why an open task does not run. Another owner and an end user get only `since`."""

    since: str
    reason: str
    """`replay_diverged` if the handler's code has changed or is not deterministic."""
    step: str
    message: str


class TaskWarning(TypedDict):
    """Reports something about a task that may need attention."""

    code: str
    """A stable identifier, such as `step_input_changed`."""
    message: str
    remedy: str


class _Schedule(TypedDict):
    name: str
    due_at: str


class _Trigger(TypedDict, total=False):
    from_agent_id: str
    message_id: str


class TaskView(TaskSummary, total=False):
    client_agent_id: str
    provider_agent_id: str | None
    price: str | None
    # The most that the handler may charge, and what it has charged so far.
    up_to: str
    charged: str
    # The state of the money that is set aside for the task, such as "held".
    escrow: str
    # The id of the negotiated price, if any.
    agreement_id: str
    # The message, offer or vote from which the server created this task.
    trigger: _Trigger
    # For a cleanup task, how the task that registered the cleanup ended.
    outcome: Object
    input: Any
    metadata: Any
    claims: Object | None
    tags: dict[str, str] | None
    # The id of the end user.
    external_client: str | None
    conversation_id: str | None
    # Whether the turn's message is hidden from the end user.
    is_instruction: bool
    schedule: _Schedule | None
    questions: list[Question]
    expired_questions: dict[str, str]
    parent_task_id: str | None
    created_at: str
    updated_at: str
    deadline_at: str | None
    tries: int | None
    # The time of a database failover that may have lost some of the task's output.
    possible_loss_at: str
    existed: bool
    hold: TaskHold
    warnings: list[TaskWarning]
    # The tasks that this task retries or continues, oldest first.
    earlier_task_ids: list[str]
    latest_retry: str


class TaskRow(TaskSummary):
    """A task in the operator's list."""

    waiting: bool
    waiting_for: list[str]
    hold: NotRequired[TaskHold | None]


class ParkedTask(TypedDict):
    id: str
    capability: str
    version: int | None


class Child(TaskSummary, total=False):
    is_private: bool | None
    output: Any
    output_omitted: bool | None
    error: Any
    completed_at: str | None


class TaskRequest(TypedDict, total=False):
    """The request that creates a task or a turn. It also has the caller's options, which are not listed here."""

    key: str
    capability: str
    provider_agent_id: str
    agreement_id: str
    instruction: Any


class ChildRequest(TypedDict):
    task: TaskRequest
    # The number of a call's step record. If it is set, the new child task continues the work of that call's
    # previous child.
    record: int | None


class Refusal(TypedDict, total=False):
    reason: str
    message: str
    field: str
    # The name and value of the server's limit that rejected the child.
    setting: str
    limit: int
    wait_ms: int


class CreatedChild(TypedDict, total=False):
    child: Child
    refusal: Refusal


class TaskEvent(TypedDict):
    number: int
    name: str
    at: str
    text: NotRequired[str]
    base64: NotRequired[str]
    # The body's encoding, unless it is UTF-8.
    charset: NotRequired[str]
    headers: NotRequired[dict[str, str]]
    query: NotRequired[str]


class Message(TypedDict):
    role: str
    parts: list[Part]


class Turn(TypedDict):
    id: str
    status: TaskStatus
    context: list[Message] | None
    message: Message | None
    parts: list[Part]
    questions: list[Question]
    is_instruction: NotRequired[bool]
    is_waiting_for_budget: NotRequired[bool]


class StreamEvent(TypedDict, total=False):
    """The data of a server-sent event. The event's name decides which fields it has."""

    seq: int
    keep_seq: int
    truncated: bool
    content: str
    part: Part
    result: Any
    error: Any


def part_of_chunk(chunk: StreamEvent) -> Part:
    fields: Mapping[str, object] = chunk.get("part", {})
    part = {"type": "text", **fields, "seq": chunk["seq"]}
    return cast(Part, {**part, "text": chunk["content"]} if part["type"] == "text" else part)


class FileMetadata(TypedDict):
    id: str
    url: str
    name: str
    media_type: str
    size: int


class UsageReport(TypedDict, total=False):
    id: str
    amounts: dict[str, str]
    step: str | None
    # Lets a repeated request keep its position in the queue of a rate limit.
    ticket: str
    # Whether the server must have capacity for the amounts before it counts them.
    acquire: bool


class UsageResponse(TypedDict):
    wait_ms: int
    # Whether one of the task's budgets is used up.
    is_spent: bool


class Offer(TypedDict):
    agent_id: str
    amount: str
    signature: str | None


class Negotiation(TypedDict):
    id: str
    status: Literal["open", "accepted", "rejected", "expired"]
    round: int
    client_agent_id: str
    provider_agent_id: str
    max_amount: str | None
    terms: Object
    offers: list[Offer]
    ended_by: str | None
    reason: str | None
    agreement_id: str | None
    created_at: str
    expires_at: str
