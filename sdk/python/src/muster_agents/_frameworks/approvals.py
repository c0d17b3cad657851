"""Asks for the approval of a tool call."""

from typing import cast

from .._attempt.attempt import Attempt
from .._operations.questions import whole_answer
from .._shared.documents import Question
from .._shared.values import without_none


async def ask_approval(
    attempt: Attempt, prompt: str, id: str, to: str, call: str | None
) -> tuple[bool, str | None]:
    """Asks the same question as `task.approve`, and also returns the reason that the person gave."""
    question = without_none(kind="approval", prompt=prompt, to=to, call=call)
    answer = await whole_answer(attempt, id, cast(Question, question), None)
    return answer.get("value") is True, answer.get("reason") or None


def denial_message(reason: str) -> str:
    """A bare reason, such as "Already refunded", could pass for the tool's result."""
    return f"The tool call was denied. Reason: {reason}"
