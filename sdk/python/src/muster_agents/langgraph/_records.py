"""The JSON formats in which a graph's progress is stored, as step results and as the state for the next turn.

The *next turn* is the next task in the conversation. Values are stored as references to *pieces*, which are
deduplicated byte strings. An `Output` is what the graph has written to the task's stream.
"""

from typing import TypedDict

from .._frameworks.state_files import SavedState
from .._shared.documents import TaskRequest
from .._shared.values import Object


class Row(TypedDict, total=False):
    """One change to the checkpointer (`Saver`): either a checkpoint or the writes of one node."""

    # The graph's namespace, and the id of the checkpoint that the change follows.
    ns: str
    at: str | None
    thread: str
    # For a checkpoint.
    checkpoint: str
    values: dict[str, str]
    # Like `values`, for LangGraph's transcript channels.
    transcripts: dict[str, str]
    is_input: bool
    # For a node's writes.
    task: str
    path: str
    writes: list[list[str]]
    # The node's model and tool call counts, and the requests of the child tasks that it started.
    counters: Object
    started: list[TaskRequest]


class SavedRows(TypedDict, total=False):
    rows: list[Row]
    pieces: list[str]


class Stop(TypedDict):
    """Why an invocation of the graph ended. `result` is a reference to the stored value."""

    result: str
    interrupts: list[str]
    subgraphs: list[str]


class StepResult(SavedRows, total=False):
    # The first step stores the run's id, and the id of the turn whose saved state the graph started from.
    run: str
    after: str | None
    stop: Stop | None
    # These three fields store the `keys`, `calls` and `texts` of an `Output`.
    shown: list[str]
    calls: dict[str, str | None]
    texts: dict[str, str]


class GraphState(SavedRows, SavedState, total=False):
    # `open` has the ids of the tool calls that have no result. `blocked` has the ids of the turns whose
    # messages a middleware has blocked.
    open: list[str | None]
    blocked: list[str]
