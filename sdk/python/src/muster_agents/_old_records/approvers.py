"""Replays the questions of format 0 that went to the client, although the agent's run had another approver.

The libraries of that format ignored the `approver` option for some kinds of run.
"""

from contextvars import ContextVar
from typing import cast

from .._shared.documents import Question

# True during an AI agent run of such a kind, if its approver is not the client.
formerly_asked_client: ContextVar[bool] = ContextVar("muster_formerly_asked_client", default=False)


def as_formerly_asked(question: Question) -> Question:
    return cast(Question, {**question, "to": "client"}) if formerly_asked_client.get() else question
