"""Passes steering messages, which users send while a task is running, to a graph as the writes of a node.

A message counts as read only in the step that records those writes. If the node fails or its worker is lost,
the message is still unread.
"""

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Any

from langchain_core.messages import HumanMessage

from .._attempt.attempt import Attempt
from .._frameworks.steering import joined_text, reserve_messages
from .._shared.parts import MessagePart
from ._messages import id_of, items_in
from ._saver import Writes

# Holds an async function, or None outside `run`. A node calls the function to get its new steering messages.
node_steering: ContextVar[Callable[[], Awaitable[HumanMessage | None]] | None] = ContextVar(
    "muster_node_steering", default=None
)


async def steering(state: Any, runtime: Any = None) -> dict[str, Any]:
    """A graph node that lets the model see messages that the user sends while the task is running.

    The graph node combines the new messages into one user message, and appends that message to the `messages` list in
    the graph state.

    Add this node before the node that calls the model. If you use `create_agent`, pass `before_model(steering)` as
    the first middleware. The graph node has an effect only if you start the graph with this module's `run` function.
    """
    take = node_steering.get()
    message = await take() if take else None
    return {"messages": [message]} if message else {}


class SteeringInbox:
    """Stores the messages that nodes have consumed, until the nodes' writes are recorded."""

    def __init__(self, attempt: Attempt) -> None:
        self._attempt = attempt
        self._by_node: dict[str, list[MessagePart]] = {}

    async def take(self, node_id: str) -> HumanMessage | None:
        """Returns the new steering messages as one user message, or None if there are none.

        A node may run again after an error or an interrupt. It then also gets the messages that its earlier
        run took.
        """
        self._attempt.has_steered_agent = True
        if new := await reserve_messages(self._attempt):
            self._by_node.setdefault(node_id, []).extend(new)
        parts = self._by_node.get(node_id, [])
        return HumanMessage(text, id=parts[0]["id"]) if (text := joined_text(parts)) else None

    def pop_written(self, writes: Writes) -> list[MessagePart]:
        """Returns the parts of the messages that are among a node's writes."""
        if not self._by_node:
            return []
        ids = {id_of(item) for _, value in writes for item in items_in(value)}
        nodes = [node for node, parts in list(self._by_node.items()) if parts and parts[0]["id"] in ids]
        return [part for node in nodes for part in self._by_node.pop(node)]
