"""The JSON formats in which a graph's progress is stored.

Progress is stored in step results, for a replay, and in the saved state, for the conversation's next turn.
These formats do not contain the graph's values directly. They refer to deduplicated byte strings, called
*pieces* (see _pieces.py).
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
    # The node's changes to the run's context, as JSON text.
    context: str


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
    # What the step wrote to the task's stream. `shown` identifies the written messages, `calls` lists the
    # tool calls, and `texts` has the text of each unfinished node. See `Output` in _view.py.
    shown: list[str]
    calls: dict[str, str | None]
    texts: dict[str, str]


class GraphState(SavedRows, SavedState, total=False):
    # `open` has the ids of the tool calls that have no result. `blocked` has the ids of the turns whose
    # messages a middleware has blocked.
    open: list[str | None]
    blocked: list[str]
    # The names of the graph's nodes, and the `thread_id` that the application has passed, if any.
    nodes: list[str]
    thread: str
    # The names of the state's fields that have a value, and of the graph's tools.
    fields: list[str]
    tools: list[str]
