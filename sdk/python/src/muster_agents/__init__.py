"""Workers and clients for Muster."""

from ._client import AsyncClient, AsyncConversation, AsyncTaskHandle
from ._errors import (
    Conflict,
    Fatal,
    InvalidRequest,
    MusterError,
    NotFound,
    Restarted,
    Retry,
    TaskFailed,
    Unauthorized,
    Unavailable,
)
from ._history import History
from ._sync_client import Client, Conversation, TaskHandle
from ._sync_task import SyncTask
from ._task import Task
from ._worker import Worker

__all__ = [
    "AsyncClient",
    "AsyncConversation",
    "AsyncTaskHandle",
    "Client",
    "Conflict",
    "Conversation",
    "Fatal",
    "History",
    "InvalidRequest",
    "MusterError",
    "NotFound",
    "Restarted",
    "Retry",
    "SyncTask",
    "Task",
    "TaskFailed",
    "TaskHandle",
    "Unauthorized",
    "Unavailable",
    "Worker",
]
