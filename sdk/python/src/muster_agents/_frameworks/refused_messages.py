"""Hides the messages that the application has refused from the model in later turns.

Otherwise a user could get a message past the application's check by following it with a harmless one.

A turn counts as *refused* if it wrote no answer, and failed with a `Fatal` error that has a `user_message` or
`client_fault`. Those options show that the application turned the message down on purpose. The message of any
other failed turn stays, because the user may refer to it, for example with "try again".
"""

from .._attempt.attempt import Attempt
from .._messages.history import without_message
from .._messages.reasoning import object_at
from .._shared.documents import Turn
from .adapter_warnings import refused_message_hidden


def has_answer(turn: Turn) -> bool:
    return any(part["type"] in ("text", "tool_call") for part in turn["parts"])


def was_refused(turn: Turn) -> bool:
    details = object_at(turn, "error", "details")
    is_deliberate = bool(details.get("user_message") or details.get("client_fault"))
    return turn["status"] == "failed" and is_deliberate and not has_answer(turn)


def without_refused(attempt: Attempt, turns: list[Turn]) -> list[Turn]:
    for turn in filter(was_refused, turns):
        # Without `client_fault`, the refusal may have had nothing to do with the message.
        if turn["message"] and not object_at(turn, "error", "details").get("client_fault"):
            attempt.warn(refused_message_hidden())
    return [without_message(turn) if was_refused(turn) else turn for turn in turns]
