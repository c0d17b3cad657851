"""The parts of a task's output stream. Each part is a dict, and its `type` field says which kind it is."""

from collections.abc import Mapping
from typing import Any, Literal, TypedDict

from .values import Object

# Python 3.10 lacks NotRequired, so the optional fields of each part are in a base class.


class _Common(TypedDict, total=False):
    done: bool | None
    """A part can be streamed in several fragments. This field is true on the last fragment.

    For example, if you write text with `done=True` and then write more text, readers see two separate text parts.
    """
    parent: str | None
    """If this part comes from delegated work, `parent` is the `id` of the `task` part that describes that work.

    For example, your handler writes `{"type": "task", "id": "research"}` when it delegates work to an AI agent. Each
    part of that AI agent's output then has `"parent": "research"`.
    """
    extra: Object | None
    """Additional fields for a specific protocol, such as the AI SDK protocol."""
    seq: int
    """The sequence number of the part. This field is present only on parts that you read from a stream."""


class _WithOptionalId(_Common, total=False):
    id: str | None


class TextPart(_WithOptionalId):
    """A piece of the answer's text."""

    type: Literal["text"]
    text: str


class _ReasoningFields(_WithOptionalId, total=False):
    text: str


class ReasoningPart(_ReasoningFields):
    """A piece of the model's reasoning."""

    type: Literal["reasoning"]


class _ToolCallFields(_Common, total=False):
    name: str
    arguments: Any
    """The arguments as a JSON string. A handler can also pass the arguments as a dict."""


class ToolCallPart(_ToolCallFields):
    """A tool call.

    To stream long arguments, write several `tool_call` parts with the same `id`, each with the next piece of the
    `arguments` string. Only the first part needs a `name`.
    """

    type: Literal["tool_call"]
    id: str


class _ToolResultFields(_WithOptionalId, total=False):
    name: str
    output: Any
    error: Any
    denied: bool


class ToolResultPart(_ToolResultFields):
    """The result of a tool call.

    The `call` field contains the id of the tool call. The part also has one of the fields `output`, `error` or
    `denied`.
    """

    type: Literal["tool_result"]
    call: str


class _FileFields(_WithOptionalId, total=False):
    name: str | None
    file_id: str
    """The id of the stored file.

    Normally, `url` contains the id, as in `muster:file:<id>`. In a history, `url` can contain the file's content or a
    signed URL instead. The library then puts the id in `file_id`.
    """
    size: int
    charset: str
    """In a history, the encoding of a text file whose content is in `url`. It is absent for UTF-8."""


class FilePart(_FileFields):
    """A stored file or an external URL. Muster never fetches external URLs."""

    type: Literal["file"]
    url: str
    media_type: str


class _DataFields(_WithOptionalId, total=False):
    transient: bool


class DataPart(_DataFields):
    """Custom JSON data. Set `transient` to omit the part from the conversation history."""

    type: Literal["data"]
    name: str
    data: Any


class _TaskFields(_Common, total=False):
    name: str
    status: str
    task_id: str


class TaskPart(_TaskFields):
    """The status of delegated work, such as a child task or a nested AI agent."""

    type: Literal["task"]
    id: str


class _MessageFields(_Common, total=False):
    unread: bool


class MessagePart(_MessageFields):
    """A steering message that the handler has read.

    A steering message is user input that was sent while the task was running. The history of a cancelled turn also
    has the messages that the handler did not read. Their `unread` field is true.
    """

    type: Literal["message"]
    id: str
    text: str


class RawPart(_WithOptionalId):
    """A stream part whose `event` field contains data for clients of one specific protocol, such as AG-UI."""

    type: Literal["raw"]
    protocol: str
    event: Any


class StepPart(_WithOptionalId):
    """Marks a point in the stream from which another worker can continue the task. `task.step` writes this part."""

    type: Literal["step"]


class WaitPart(_WithOptionalId):
    """Lists the questions that the task needs answers to. Only the server writes this part."""

    type: Literal["wait"]
    questions: list[Object]
    expires_at: str


class _AnswerFields(_WithOptionalId, total=False):
    value: Any
    error: Any
    reason: str
    task_id: str


class AnswerPart(_AnswerFields):
    """The answer to a question.

    The field `by` contains "client" if a client answered, or "default" if the default answer was used. Only the
    server writes this part.
    """

    type: Literal["answer"]
    question: str
    by: str


class _RestartOptions(_WithOptionalId, total=False):
    restored: bool
    """True if the server was restored from a backup.

    If `restored` is true, discard all parts received so far, because the server sends the stream again.
    """


class RestartPart(_RestartOptions):
    """Signals that a new attempt has started.

    The `keep_seq` field marks the end of the output that is still valid. For example, if `keep_seq` is 7, discard the
    parts that you have already received with a `seq` of 8 or higher. Questions and their answers stay valid, so keep
    the parts of type `wait` or `answer`, whatever their `seq`.
    """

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
"""Any part that a handler can write."""

Part = WorkerPart | StepPart | WaitPart | AnswerPart | RestartPart
"""Any part that a client can read from a stream."""


class FieldOfAKnownPart:
    """A placeholder class that is never instantiated.

    Its name appears in a type checker's error message when a dict is not a valid part.

    :meta private:
    """


UntypedPart = Mapping[str, FieldOfAKnownPart]
"""A helper for type checkers, which lets `task.part` accept a variable of type `dict[str, Any]`.

If you pass a dict literal to `task.part`, your type checker verifies that the literal is a valid `WorkerPart`.
"""
