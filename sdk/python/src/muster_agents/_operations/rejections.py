"""Records the error of an operation that was rejected before it could do its work.

An example is a call that the buyer cannot afford. The cause may have gone by the time of a replay, which must
still take the same path.
"""

from .._attempt.attempt import Attempt
from .._replay.records import Record, RecordState, RejectedRequest, state_of
from .._replay.scope import Scope
from .._replay.thrown import restore_error, store_error
from .._shared.errors import as_doubtful_copy, describe_error


def record_rejection(attempt: Attempt, scope: Scope, error: Exception, request: RejectedRequest) -> None:
    attempt.raise_if_ended(scope)
    state: RecordState = {"thrown": store_error(error), "rejected": request}
    attempt.replay.record_failure(scope, error, {"error": describe_error(error), "state": state})


def raise_if_rejected(attempt: Attempt, scope: Scope, record: Record) -> None:
    """Raises a rejection again that the handler caught in an earlier attempt."""
    if record.get("status") == "caught" and "rejected" in state_of(record):
        error = as_doubtful_copy(restore_error(state_of(record)["thrown"]).error)
        attempt.replay.record_failure(scope, error)
        raise error
