"""The JSON in which a graph's progress is stored: as the results of steps, and as the state for the next turn."""

from typing import TypedDict

from .._frameworks.kept_files import KeptState
from .._shared.documents import TaskRequest
from .._shared.values import Object


class Row(TypedDict, total=False):
    """One change to a `Saver`."""

    ns: str
    at: str | None
    thread: str
    # For a checkpoint.
    checkpoint: str
    values: dict[str, str]
    transcripts: dict[str, str]
    is_input: bool
    # For a node's writes.
    task: str
    path: str
    writes: list[list[str]]
    counters: Object
    started: list[TaskRequest]


class SavedRows(TypedDict, total=False):
    rows: list[Row]
    pieces: list[str]


class Stop(TypedDict):
    result: str
    interrupts: list[str]
    subgraphs: list[str]


class StepResult(SavedRows, total=False):
    run: str
    after: str | None
    stop: Stop | None
    shown: list[str]
    calls: dict[str, str | None]
    texts: dict[str, str]


class GraphState(SavedRows, KeptState, total=False):
    open: list[str | None]
    blocked: list[str]
