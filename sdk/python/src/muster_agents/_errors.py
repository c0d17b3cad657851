"""The errors that the library raises, and those that a handler raises to end its task."""

from typing import Any

from ._values import Duration, Object, as_text, milliseconds


class MusterError(Exception):
    """`code` is the server's stable name for the error, such as `not_found`."""

    def __init__(self, message: str, code: str = "error", details: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.details = details or {}


class InvalidRequest(MusterError):
    """A field is missing, wrong or too large."""


class Unauthorized(MusterError):
    """The key is missing or unknown, or does not allow this."""


class NotFound(MusterError):
    """It does not exist, or is somebody else's."""


class Conflict(MusterError):
    """The state of the task or conversation does not allow this."""


class Unavailable(MusterError):
    """The server could not be reached or was busy, in spite of retries."""


class TaskFailed(MusterError):
    """The task failed or was cancelled. `code` is the type of its error."""

    @classmethod
    def of(cls, error: Any) -> "TaskFailed":
        fields: Object = error if isinstance(error, dict) else {}
        message = as_text(fields.get("message") or error)
        return cls(message, as_text(fields.get("type", "failed")), fields.get("details"))


class Restarted(MusterError):
    """Another worker took over. Discard the text so far, and call `text_stream()` again."""


class Fatal(Exception):
    """Fails the task without another try."""


class Retry(Exception):
    """Fails this try. The next begins after `after`, in seconds or as a timedelta."""

    def __init__(self, after: Duration = 0, message: str = "the handler asked for a retry") -> None:
        super().__init__(message)
        self.after_ms = milliseconds(after)


class ChildFailed(TaskFailed, Fatal):
    """Fatal unless it is caught, since another try would find the same child."""


def error_class(status: int, code: str) -> type[MusterError]:
    if (
        status in (408, 429) or status >= 500 or code == "idempotency_pending"
    ) and code != "agent_unavailable":
        return Unavailable
    return {401: Unauthorized, 403: Unauthorized, 404: NotFound, 409: Conflict}.get(status, InvalidRequest)
