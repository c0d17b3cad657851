"""The parts of a task's output, as dicts that their `type` tells apart."""

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from .values import Object

# Python 3.10 lacks NotRequired, so the optional fields of a part are in its base.


class _Common(TypedDict, total=False):
    done: bool | None
    """Says that the part is complete, so that no later one extends it."""
    parent: str | None
    """The id of the `task` part of the sub-agent that has written it."""
    extra: Object | None
    """Fields for a particular protocol, such as the AI SDK's."""
    seq: int
    """Its place in the stream, which only a reader gets."""


class _WithOptionalId(_Common, total=False):
    id: str | None


class TextPart(_WithOptionalId):
    """A piece of the answer's text."""

    type: Literal["text"]
    text: str


class _ReasoningFields(_WithOptionalId, total=False):
    text: str


class ReasoningPart(_ReasoningFields):
    """A piece of the model's thinking."""

    type: Literal["reasoning"]


class _ToolCallFields(_Common, total=False):
    name: str
    arguments: Any
    """JSON as a string. A handler may also give the object."""


class ToolCallPart(_ToolCallFields):
    """A call of a tool. A later part with the same id continues its `arguments`, and needs no `name`."""

    type: Literal["tool_call"]
    id: str


class _ToolResultFields(_WithOptionalId, total=False):
    name: str
    output: Any
    error: Any
    denied: bool


class ToolResultPart(_ToolResultFields):
    """The result of the tool call whose id is `call`. It has `output`, `error` or `denied`."""

    type: Literal["tool_result"]
    call: str


class _FileFields(_WithOptionalId, total=False):
    name: str | None
    file_id: str
    """The id of a stored file whose `url` is its content or a signed address."""
    size: int


class FilePart(_FileFields):
    """A stored file, or a link that Muster never fetches."""

    type: Literal["file"]
    url: str
    media_type: str


class _DataFields(_WithOptionalId, total=False):
    transient: bool


class DataPart(_DataFields):
    """Your own JSON. If it is `transient`, the history leaves it out."""

    type: Literal["data"]
    name: str
    data: Any


class _TaskFields(_Common, total=False):
    name: str
    status: str
    task_id: str


class TaskPart(_TaskFields):
    """The status of a sub-agent or a child task."""

    type: Literal["task"]
    id: str


class MessagePart(_Common):
    """A steering message that the handler has taken."""

    type: Literal["message"]
    id: str
    text: str


class RawPart(_WithOptionalId):
    """An event that only one protocol knows."""

    type: Literal["raw"]
    protocol: str
    event: Any


class StepPart(_WithOptionalId):
    """A point from which any worker can continue the task. `task.step` writes it."""

    type: Literal["step"]


class WaitPart(_WithOptionalId):
    """The questions that the task has begun to wait for. Only the server writes it."""

    type: Literal["wait"]
    questions: list[Object]
    expires_at: str


class _AnswerFields(_WithOptionalId, total=False):
    value: Any
    error: Any
    reason: str
    task_id: str


class AnswerPart(_AnswerFields):
    """The answer to a question, `by` the `client` or by `default`. Only the server writes it."""

    type: Literal["answer"]
    question: str
    by: str


class _RestartOptions(_WithOptionalId, total=False):
    restored: bool
    """Set after a restore from a backup. Discard all parts, because they come again."""


class RestartPart(_RestartOptions):
    """Another attempt has begun. Discard the parts after `keep_seq`, except `wait` and `answer`."""

    type: Literal["restart"]
    keep_seq: int


WorkerPart = (
    TextPart
    | ReasoningPart
    | ToolCallPart
    | ToolResultPart
    | FilePart
    | DataPart
    | TaskPart
    | MessagePart
    | RawPart
)
"""What a handler may write."""

Part = WorkerPart | StepPart | WaitPart | AnswerPart | RestartPart
"""What a caller reads."""


class FieldOfAKnownPart:
    """No value has this class. A type checker names it for a dict that is none of the parts.

    :meta private:
    """


UntypedPart = Mapping[str, FieldOfAKnownPart]
"""Any `dict[str, Any]`. A dict that is written out does not fit this, and so is checked as a `WorkerPart`."""
