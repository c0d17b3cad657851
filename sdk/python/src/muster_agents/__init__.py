"""Workers and clients for Muster."""

from ._attempt.stopping import StopReason
from ._client.client import AsyncClient, AsyncConversation, AsyncTaskHandle
from ._client.rules import Rule
from ._client.selection import BulkResult, OpenQuestion, QuestionFilter, TaskFilter
from ._client.subscriptions import AsyncSubscription, Subscription
from ._client.sync_client import Client, Conversation, TaskHandle
from ._messages.history import History
from ._operations.calls import MapResult
from ._operations.cleanups import Cleanup, SyncCleanup, TaskOutcome
from ._operations.events import Event
from ._operations.races import Winner
from ._operations.steps import Step
from ._operations.undos import Undoing
from ._rest.schedules import ScheduledBy
from ._shared.channels import ChannelEvent, ChannelMessage, DirectMessage, Gap, Peer, PeerChange, Publication
from ._shared.documents import TaskHold, TaskWarning
from ._shared.errors import (
    Conflict,
    Fatal,
    InvalidRequest,
    MessagesMissed,
    MusterError,
    NoDeal,
    NotFound,
    RejectedOption,
    Restarted,
    Retry,
    RetryLater,
    StrictStop,
    TaskFailed,
    TimedOut,
    Unauthorized,
    Unavailable,
)
from ._shared.file_values import StoredFile, TaskFile
from ._shared.marketplace import (
    AgentChange,
    AgentFilter,
    AgentSummary,
    Analytics,
    Balance,
    BenchmarkFigures,
    Benchmarks,
    CapabilityPrice,
    Deal,
    DealStatus,
    DiscoveredAgent,
    Dispute,
    Refund,
    Team,
)
from ._shared.options import ScheduleOptions, SubmitOptions, TaskOptions, TurnOptions
from ._shared.parts import (
    AnswerPart,
    DataPart,
    FilePart,
    MessagePart,
    Part,
    RawPart,
    ReasoningPart,
    RestartPart,
    StepPart,
    TaskPart,
    TextPart,
    ToolCallPart,
    ToolResultPart,
    WaitPart,
    WorkerPart,
)
from ._shared.processes import run_process
from ._typed.task_type import TaskType
from ._worker.middleware import Call
from ._worker.sync_task import SyncTask
from ._worker.task import Task
from ._worker.task_fields import ClientUser
from ._worker.worker import Worker

__all__ = [
    "AgentChange",
    "AgentFilter",
    "AgentSummary",
    "Analytics",
    "AnswerPart",
    "AsyncClient",
    "AsyncConversation",
    "AsyncSubscription",
    "AsyncTaskHandle",
    "Balance",
    "BenchmarkFigures",
    "Benchmarks",
    "BulkResult",
    "Call",
    "CapabilityPrice",
    "ChannelEvent",
    "ChannelMessage",
    "Cleanup",
    "Client",
    "ClientUser",
    "Conflict",
    "Conversation",
    "DataPart",
    "Deal",
    "DealStatus",
    "DirectMessage",
    "DiscoveredAgent",
    "Dispute",
    "Event",
    "Fatal",
    "FilePart",
    "Gap",
    "History",
    "InvalidRequest",
    "MapResult",
    "MessagePart",
    "MessagesMissed",
    "MusterError",
    "NoDeal",
    "NotFound",
    "OpenQuestion",
    "Part",
    "Peer",
    "PeerChange",
    "Publication",
    "QuestionFilter",
    "RawPart",
    "ReasoningPart",
    "Refund",
    "RejectedOption",
    "RestartPart",
    "Restarted",
    "Retry",
    "RetryLater",
    "Rule",
    "ScheduleOptions",
    "ScheduledBy",
    "Step",
    "StepPart",
    "StopReason",
    "StoredFile",
    "StrictStop",
    "SubmitOptions",
    "Subscription",
    "SyncCleanup",
    "SyncTask",
    "Task",
    "TaskFailed",
    "TaskFile",
    "TaskFilter",
    "TaskHandle",
    "TaskHold",
    "TaskOptions",
    "TaskOutcome",
    "TaskPart",
    "TaskType",
    "TaskWarning",
    "Team",
    "TextPart",
    "TimedOut",
    "ToolCallPart",
    "ToolResultPart",
    "TurnOptions",
    "Unauthorized",
    "Unavailable",
    "Undoing",
    "WaitPart",
    "Winner",
    "Worker",
    "WorkerPart",
    "run_process",
]
