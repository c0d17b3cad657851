"""Hides the messages that the application has refused from the model in later turns.

Otherwise a user could get a message past the application's check by following it with a harmless one.

A turn counts as *refused* if it wrote no answer, and the application failed it with a `Fatal` error that has
`client_fault`. The message of any other failed turn stays, because the user may refer to it, for example with
"try again".

If that error comes after an answer, the application may have refused a steering message. So the turn keeps its first
message, and loses its steering messages.

A cancelled turn may have *unchecked* messages: its unread steering messages, and its first message if it wrote no
answer.
"""

from collections.abc import Callable

from .._attempt.attempt import Attempt
from .._messages.history import without_message
from .._messages.reasoning import object_at
from .._shared.documents import Turn
from .._shared.parts import Part

# The libraries set `client_fault` on two errors of their own, which say nothing about the message: a sleep that
# does not fit before the deadline, and an unpaid task. The server recognises them by these endings too.
_LIBRARY_ERROR_ENDINGS = (
    "would end after the deadline that the task's caller has set",
    ", or negotiate a deal",
)


def is_answer(part: Part) -> bool:
    return part["type"] in ("text", "tool_call")


def has_answer(turn: Turn) -> bool:
    return any(map(is_answer, turn["parts"]))


def is_unanswered(turn: Turn) -> bool:
    return turn.get("status") != "completed" and not has_answer(turn)


def failed_by_refusal(turn: Turn) -> bool:
    if turn.get("status") != "failed":
        return False

    error = object_at(turn, "error")
    is_from_library = str(error.get("message")).endswith(_LIBRARY_ERROR_ENDINGS)
    return bool(object_at(error, "details").get("client_fault")) and not is_from_library


def was_cancelled_early(turn: Turn) -> bool:
    return turn.get("status") == "cancelled" and not has_answer(turn)


def without_refused(
    attempt: Attempt,
    turns: list[Turn],
    *,
    keeps_unread: bool = False,
    is_refused: Callable[[Turn], bool] = failed_by_refusal,
) -> list[Turn]:
    """Hides the refused messages, and the unchecked ones that would skip a check or may have caused a refusal.

    A handler without steering expects to have seen every message, so it gets unread ones only with `keeps_unread`.
    """
    hides_unread = attempt.has_steering_check or not (attempt.has_steered_agent or keeps_unread)
    result: list[Turn] = []
    # Unchecked messages are joined to later ones until a turn answers, so a guardrail refuses them together.
    precedes_refusal = False
    for turn in reversed(turns):
        if is_refused(turn):
            result.append(_without_refused_message(turn))
            precedes_refusal = not has_answer(turn)
        elif was_cancelled_early(turn) and (precedes_refusal or attempt.has_steering_check):
            attempt.warn("history_shortened")
            # A guardrail may have refused the turn's imported messages, but a check never sees them.
            turn = without_message(turn) if precedes_refusal else turn
            result.append({**turn, "message": None, "parts": []})
        else:
            result.append(without_unread(attempt, turn) if precedes_refusal or hides_unread else turn)
            precedes_refusal &= is_unanswered(turn)
    return result[::-1]


def without_unread(attempt: Attempt, turn: Turn) -> Turn:
    """Hides the steering messages that a turn had not read when it was cancelled."""
    parts = [part for part in turn["parts"] if not (part["type"] == "message" and part.get("unread"))]
    if len(parts) < len(turn["parts"]):
        attempt.warn("history_shortened")
    return {**turn, "parts": parts}


def _without_refused_message(turn: Turn) -> Turn:
    if not has_answer(turn):
        return without_message(turn)
    return {**turn, "parts": [part for part in turn["parts"] if part["type"] != "message"]}
