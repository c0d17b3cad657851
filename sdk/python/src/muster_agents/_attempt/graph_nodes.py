"""Routes the task methods that a LangGraph node calls.

A node runs outside the step that records it, so it has no scope.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from .._shared.documents import TaskRequest
from .._shared.parts import WorkerPart
from .attempt_vars import AttemptVar

Send = Callable[[], Awaitable[object]]


class NodeCalls(NamedTuple):
    """Each function acts for the node that calls it."""

    write: Callable[[WorkerPart], None]
    idempotency_key: Callable[[], str]
    # Counts a request, and returns how many equal requests the node made before it.
    count_request: Callable[[str], int]
    # Sends a message, given its recipient and key, unless an earlier run of the node has sent it.
    send_once: Callable[[str, str, Send], Awaitable[None]]
    add_started_child: Callable[[TaskRequest], None]


current_node: AttemptVar[NodeCalls | None] = AttemptVar("muster_node_calls", default=None)
