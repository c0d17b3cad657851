"""Decides whether a task is tried again after a model provider's error, and when.

A `Fatal` error fails the task without another try. A `Retry` error asks for another try after `after_ms`.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from email.utils import parsedate_to_datetime

from .._shared.errors import Fatal, Retry, make_fatal

NO_FINISH_REASON = "the model's stream ended without a finish reason, so its response may be incomplete"
# These error codes mean that another try would fail too. The HTTP status is not enough to recognise them,
# because they can arrive with the status 429, which is normally temporary. They can also arrive inside a
# stream, without any status.
PERMANENT_CODES = ("context_length_exceeded", "insufficient_quota", "invalid_prompt")
# OpenAI's client raises these errors when a structured output is cut off. Another try would fail in the same
# way.
_PERMANENT_CLASSES = ("LengthFinishReasonError", "ContentFilterFinishReasonError")
_TEMPORARY_STATUSES = (408, 409, 424, 425, 429, 498, 499)
_RETRY_AFTER_MS_MAX = 600_000


def decide_retry(error: Exception, is_model_error: Callable[[BaseException], bool]) -> None:
    """Decides how the task reacts to the model error that ended a run, by changing the error's class.

    A permanent error becomes `Fatal`. If the provider has asked for a delay, the error becomes a `Retry`.
    Call this only after the run has ended, so that the framework's own fallbacks and error handlers come
    first.
    """
    cause = next(filter(is_model_error, causes_of(error)), None)
    if not cause or isinstance(error, Fatal | Retry):
        return
    if is_permanent(cause):
        make_fatal(error)
    elif (after_ms := _retry_after_ms(_headers_of(cause))) > 0:
        original_class = type(error)
        fields = {
            "__module__": original_class.__module__,
            "after_ms": int(min(after_ms, _RETRY_AFTER_MS_MAX)),
        }
        # Give the error a new class that inherits from both its original class and `Retry`. That way,
        # `except` clauses for the original class still match.
        error.__class__ = type(original_class.__name__, (original_class, Retry), fields)


def causes_of(error: BaseException) -> list[BaseException]:
    """Returns the error and the errors that it wraps, outermost first."""
    causes = [error]
    while (cause := causes[-1].__cause__) and cause not in causes:
        causes.append(cause)
    return causes


def is_permanent(error: BaseException) -> bool:
    if group := getattr(error, "exceptions", None):
        return all(map(is_permanent, group))
    if _headers_of(error).get("x-should-retry") == "true":
        return False

    for cause in causes_of(error):
        codes = [getattr(cause, name, None) for name in ("status_code", "code", "provider_error_code")]
        if type(cause).__name__ in _PERMANENT_CLASSES or any(code in PERMANENT_CODES for code in codes):
            return True
        if status := next((code for code in codes if isinstance(code, int) and 400 <= code < 600), None):
            return status < 500 and status not in _TEMPORARY_STATUSES

    # Some providers' errors have no HTTP status. For those, rely on LangChain's `is_retryable` or on the
    # error's type.
    return (
        getattr(error, "is_retryable", None) is False
        or getattr(error, "type", None) == "invalid_request_error"
    )


def _headers_of(error: BaseException) -> Mapping[str, str]:
    found = (getattr(getattr(cause, "response", cause), "headers", None) for cause in causes_of(error))
    return next((headers for headers in found if isinstance(headers, Mapping)), {})


def _retry_after_ms(headers: Mapping[str, str]) -> float:
    with suppress(KeyError, ValueError):
        return float(headers["retry-after-ms"])
    with suppress(KeyError, ValueError):
        return float(headers["retry-after"]) * 1000
    with suppress(KeyError, ValueError):
        return (parsedate_to_datetime(headers["retry-after"]).timestamp() - time.time()) * 1000
    return 0
