"""The errors that the library raises, and those that a handler raises to end its task."""

import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from .class_paths import pin_class_paths
from .documents import TaskError
from .values import Duration, as_text, milliseconds, without_none

_ERROR_CHARS_MAX = 6_000

_doubtful_copies: WeakValueDictionary[int, Exception] = WeakValueDictionary()

_Deliberate = TypeVar("_Deliberate", bound="Fatal | Retry")


class MusterError(Exception):
    """The base class of all client errors. `code` is a stable error code from the server, such as `not_found`."""

    def __init__(self, message: str, code: str = "error", details: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.details = details or {}
        """A dict with additional information from the server, such as the name of the invalid `field`."""


class InvalidRequest(MusterError):
    """A field of the request is missing, invalid or too large."""


class Unauthorized(MusterError):
    """The key is missing, is unknown, or does not have permission for this request."""


class NotFound(MusterError):
    """The requested resource does not exist, or belongs to another account."""


class Conflict(MusterError):
    """The request is not allowed in the current state of the task or conversation."""


class Unavailable(MusterError):
    """The server was still unreachable or overloaded after the client retried the request."""


class TaskFailed(MusterError):
    """The task failed or was cancelled. `code` is the type of its error."""

    @classmethod
    def of(cls, error: Any) -> "TaskFailed":
        """:meta private:"""
        fields = error if isinstance(error, dict) else {}
        message = as_text(fields.get("message") or error)
        return cls(message, as_text(fields.get("type", "failed")), fields.get("details"))


class Restarted(MusterError):
    """A new attempt restarted the task's output, for example after a failed try or a worker crash.

    Discard the text received so far, and call `text_stream()` again.
    """


class MessagesMissed(MusterError):
    """A subscription may have missed messages, and has ended. `details["reason"]` is the reason of the `Gap`."""


class Fatal(Exception):
    """Raise this error in a handler to fail the task immediately, even if it has tries left.

    End users do not see the error's message. To show them an explanation, pass `user_message`. A
    client of another owner sees `user_message` too, or else the message.

    Pass `client_fault=True` if the task's client has made a mistake, or has not met your terms. If the client has
    another owner, the failure then does not count in your agent's reputation or success rate.

    In a conversation, `client_fault` also refuses the turn's message, unless the turn has written text or a tool
    call. The framework adapters hide a refused message from the model in later turns. `task.history()` still has it.
    """

    user_message: str | None = None
    client_fault: bool = False

    def __init__(self, *args: object, user_message: str | None = None, client_fault: bool = False) -> None:
        super().__init__(*args)
        self.user_message = user_message
        # A step's record stores the attributes of its error, so leave out the default.
        if client_fault:
            self.client_fault = True


class Retry(Exception):
    """Raise this error to make the current handler or step run again. This uses up a try.

    The `after` argument of `Retry` sets the delay before the next try.
    """

    def __init__(self, after: Duration = 0, message: str = "the handler asked for a retry") -> None:
        super().__init__(message)
        self.after_ms = milliseconds(after)


class RetryLater(Retry):
    """Raise this error to run the step or handler again after a delay. This does not use up a try.

    For example, raise `RetryLater` when a model provider reports a rate limit.

    The delay extends the task's default deadline, unless the task has finished no step for a week.
    """

    def __init__(self, after: Duration, message: str = "the handler asked to run again later") -> None:
        super().__init__(after, message)


class TimedOut(TimeoutError):
    """A step, a handler or a wait for an event exceeded its timeout."""


class ReplayDiverged(Fatal):
    """A replay does not match the task's records. The handler cannot catch this error.

    Muster holds the task until a worker with matching code continues it. It fails the task instead if the worker is
    strict, or if the code is not deterministic.
    """

    def __init__(self, message: str, step: str | None = None) -> None:
        super().__init__(message)
        self.step = step
        """The name of the operation at which the replay stopped."""


class StrictStop(Fatal):
    """Muster has stopped a task before it could repeat or skip an effect. The handler cannot catch this error."""

    def __init__(self, message: str, warning: str, step: str | None = None) -> None:
        super().__init__(message)
        self.details: dict[str, Any] = without_none(warning=warning, step=step)
        """The `warning` field has a code for the cause, and `step` names the operation."""


class NoDeal(Fatal):
    """A seller will not deal within the price limit. The message gives the reason.

    If the handler does not catch `NoDeal`, the task fails immediately, even if it has tries left.
    """


class ChildFailed(TaskFailed, Fatal):
    """A child task failed.

    If the handler does not catch this error, the parent task fails without another try. Another try would not
    run the child again, and would get the same failure.
    """


class TypeMismatch(TaskFailed, Fatal):
    """An input or output does not match its declared type. `details` names the `field`."""

    is_own_input = False
    """:meta private:"""


class RejectedOption(InvalidRequest, Fatal, TypeError):
    """A function was given an option that it does not know or cannot honour. `details` names it as `field`.

    In a handler, this error fails the task without another try.
    """


def as_library_error(error: _Deliberate) -> _Deliberate:
    """Hides an error's message from other owners. The library's messages describe the handler's code."""
    vars(error)["_is_for_client"] = False
    return error


def as_doubtful_copy(error: Exception) -> Exception:
    """Hides the message of a copy that may have lost the library's mark. The copy's attributes stay as recorded."""
    if isinstance(error, Fatal | Retry):
        _doubtful_copies[id(error)] = error
    return error


def library_fatal(message: str, client_fault: bool = False) -> Fatal:
    """Creates the library's own `Fatal`. Another owner reads the message only if it is at fault."""
    error = Fatal(message, client_fault=client_fault)
    return error if client_fault else as_library_error(error)


def error_for_system_exit(error: SystemExit) -> RuntimeError:
    """Returns an ordinary exception to raise instead of `SystemExit`, which would end the event loop and all tasks."""
    return RuntimeError(
        f"the code called sys.exit() or raised SystemExit({printable(error)}): return a value or raise an "
        "ordinary exception instead"
    )


def make_fatal(error: Exception) -> None:
    """Changes an error's class so that it is also a `Fatal`, which fails the task without another try.

    An `except` clause for the original class still catches the error.
    """
    original_class = type(error)
    if not isinstance(error, Fatal):
        attributes = {"__module__": original_class.__module__, "_is_for_client": False}
        error.__class__ = type(original_class.__name__, (original_class, Fatal), attributes)


@contextmanager
def refusals_as_fatal() -> Iterator[None]:
    """Makes the server's permanent errors fatal, because every try would get the same error.

    If the request runs in a step, put the `with` block around the step and not inside it. A replay does not
    run the step's function, but raises the recorded error, which must be fatal too.
    """
    try:
        yield
    except MusterError as error:
        if not isinstance(error, Unavailable):
            make_fatal(error)
        raise


def printable(value: object) -> str:
    """Like `str`, but it never raises, so that every failure can be reported."""
    try:
        return str(value)
    except Exception:
        return f"<unprintable {type(value).__name__}>"


def describe_error(error: BaseException, step: str | None = None) -> TaskError:
    """Converts an exception into the error document that the server stores."""
    if isinstance(error, StrictStop):
        # The server recognises a library's error by the key `traceback`, and hides such an error from other owners.
        details = {**error.details, "traceback": None}
        return {"type": "strict_stop", "message": str(error)[:_ERROR_CHARS_MAX], "details": details}

    name = type(error).__name__
    if isinstance(error, ReplayDiverged):
        name = "replay_diverged"
        step = error.step or step
    if isinstance(error, MusterError) and not isinstance(error, TaskFailed):
        step = step or error.details.get("step")
    trace = "".join(traceback.format_exception(error))[-_ERROR_CHARS_MAX:]
    field = error.details["field"] if isinstance(error, TypeMismatch | RejectedOption) else None
    raw_user_message = error.user_message if isinstance(error, Fatal) else None
    # Accept only a string. Any other object might not be serializable, and its text was not written for an
    # end user.
    user_message = raw_user_message if isinstance(raw_user_message, str) else None
    client_fault = True if isinstance(error, Fatal) and error.client_fault else None
    return {
        "type": error.code if isinstance(error, MusterError) else name,
        "message": printable(error)[:_ERROR_CHARS_MAX] or name,
        "details": without_none(
            traceback=trace, step=step, field=field, user_message=user_message, client_fault=client_fault
        ),
    }


def describe_failure(error: BaseException, step: str | None) -> TaskError:
    """Describes the error with which a handler has failed. With `for_client`, another owner may read its message."""
    described = describe_error(error, step)
    if _is_for_client(error):
        described["details"]["for_client"] = True
    return described


def _is_for_client(error: BaseException) -> bool:
    """A handler writes the message of a `Fatal` or `Retry` for the task's client.

    The library marks its own errors of these classes, and a step's record stores that mark.
    """
    if isinstance(error, TypeMismatch):
        return error.is_own_input
    if isinstance(error, MusterError | NoDeal | ReplayDiverged | StrictStop):
        return False
    is_deliberate = isinstance(error, Fatal | Retry) and id(error) not in _doubtful_copies
    return is_deliberate and getattr(error, "_is_for_client", True) is True


def error_class(status: int, code: str) -> type[MusterError]:
    """Returns the exception class for an HTTP status and the server's error code."""
    is_temporary = status in (408, 429) or status >= 500 or code == "idempotency_pending"
    if is_temporary and code != "agent_unavailable":
        return Unavailable
    if code == "task_ended":
        return Conflict
    return {401: Unauthorized, 403: Unauthorized, 404: NotFound, 409: Conflict}.get(status, InvalidRequest)


pin_class_paths(__name__, "muster_agents._errors")
