"""Asks a person to approve a tool call.

The approver is "client" (whoever submitted the task, such as the end user) or "owner" (the developer's
staff).
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import cast

from .._attempt.attempt import Attempt
from .._attempt.attempt_vars import AttemptVar
from .._old_records.approvers import formerly_asked_client
from .._operations.questions import ask_for_answer_part
from .._shared.documents import Question
from .._shared.values import without_none
from .._worker.task import Respondent

# Who approves the tool calls of the current AI agent run. If a tool starts another run, that run inherits the
# approver.
current_approver: AttemptVar[Respondent] = AttemptVar("muster_approver", default="client")


@contextmanager
def approving(attempt: Attempt, approver: Respondent, *, was_ignored: bool) -> Iterator[None]:
    """Sets who approves tool calls during an AI agent run.

    `was_ignored` marks the kinds of run that _old_records/approvers.py describes.
    """
    approver_token = current_approver.set(attempt, approver)
    former_token = formerly_asked_client.set(was_ignored and approver != "client")
    try:
        yield
    finally:
        current_approver.reset(approver_token)
        formerly_asked_client.reset(former_token)


async def ask_approval(
    attempt: Attempt, prompt: str, id: str, to: str, call: str | None
) -> tuple[bool, str | None]:
    """Asks the same question as `task.approve`, and also returns the reason that the person gave."""
    question = without_none(kind="approval", prompt=prompt, to=to, call=call)
    answer = await ask_for_answer_part(attempt, id, cast(Question, question), None)
    return answer.get("value") is True, answer.get("reason") or None


def denial_message(reason: str) -> str:
    """Explains a denial to the model.

    Without this sentence, the model could mistake a reason such as "Already refunded" for the tool's result.
    """
    return f"The tool call was denied. Reason: {reason}"
