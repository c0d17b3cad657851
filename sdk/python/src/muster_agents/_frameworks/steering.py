"""Adds steering messages, which users send while a task is running, to an agent's next model request.

Before the model request, a separate step reads the messages and writes them as its output. The messages count
as read once the server has stored that step. A replay reuses the step's result, and so adds the same messages
to the same request.

If the task ends with unread messages, the server starts a new conversation turn for them.
"""

import inspect
from collections.abc import Callable

from .._attempt.attempt import Attempt
from .._operations.waits import unread_messages
from .._shared.parts import MessagePart

STEERING_STEP = "steering"

SteeringOption = bool | Callable[[str], object]
"""Whether an agent reads steering messages, or a function that checks each of them first."""


async def reserve_messages(attempt: Attempt) -> list[MessagePart]:
    """Returns the unread steering messages as parts. Later calls in this attempt do not return them again."""
    messages = await unread_messages(attempt)
    attempt.message_ids.update(message["id"] for message in messages)
    return [{"type": "message", "id": message["id"], "text": message["content"]} for message in messages]


def joined_text(parts: list[MessagePart]) -> str:
    """Joins messages as the server does for a new turn. Blank ones are dropped, because providers reject them."""
    return "\n\n".join(part["text"] for part in parts if part["text"].strip())


async def take_steering(attempt: Attempt, option: SteeringOption) -> str:
    """Runs as the steering step. Returns the text of the new messages, which is empty if there are none."""
    parts = await reserve_messages(attempt)
    # A message that the check refuses stays unread.
    for part in parts:
        if callable(option) and inspect.isawaitable(checking := option(part["text"])):
            await checking

    for part in parts:
        await attempt.write(part)
    return joined_text(parts)
