"""Hides the messages that the application has refused from the model in later turns.

Otherwise a user could get a message past the application's check by following it with a harmless one.

A turn counts as *refused* if it wrote no answer, and the application failed it with a `Fatal` error that has
`client_fault`. The message of any other failed turn stays, because the user may refer to it, for example with
"try again".
"""

from .._messages.history import without_message
from .._messages.reasoning import object_at
from .._shared.documents import Turn

# The libraries set `client_fault` on two errors of their own, which say nothing about the message: a sleep that
# does not fit before the deadline, and an unpaid task. The server recognises them by these endings too.
_LIBRARY_ERROR_ENDINGS = (
    "would end after the deadline that the task's caller has set",
    ", or negotiate a deal",
)


def has_answer(turn: Turn) -> bool:
    return any(part["type"] in ("text", "tool_call") for part in turn["parts"])


def was_refused(turn: Turn) -> bool:
    if turn.get("status") != "failed" or has_answer(turn):
        return False

    error = object_at(turn, "error")
    is_from_library = str(error.get("message")).endswith(_LIBRARY_ERROR_ENDINGS)
    return bool(object_at(error, "details").get("client_fault")) and not is_from_library


def without_refused(turns: list[Turn]) -> list[Turn]:
    return [without_message(turn) if was_refused(turn) else turn for turn in turns]
