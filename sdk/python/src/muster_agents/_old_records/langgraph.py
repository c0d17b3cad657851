"""Replays the steps of a graph that were recorded as changes to the tables of LangGraph's `InMemorySaver`.

Such a step covers one superstep of the graph. Its result is a list of pairs, each with a path into the tables and
the value at that path. It does not say why the graph stopped, and the run began without the state of earlier turns.
"""

import base64
from typing import Any

from langgraph.checkpoint.memory import InMemorySaver

from .approvers import formerly_asked_client


def asked_client() -> bool:
    """Returns whether the questions after such a step went to the client instead of the approver.

    These questions have no id, so their record keys depend on who was asked. A replay must ask the same respondent.
    """
    return formerly_asked_client.get()


def load_tables(saver: InMemorySaver, thread: str, result: object) -> bool:
    """Applies a step's result if it has this form, and returns whether it has."""
    if not isinstance(result, list):
        return False

    for cell in result:
        stored_path, value = _from_json(cell)
        name, first = stored_path[:2]
        # A table's first key is either the thread id, or a tuple that begins with it.
        path = [thread if isinstance(first, str) else (thread, *first[1:]), *stored_path[2:]]
        table = getattr(saver, name)
        for key in path[:-1]:
            table = table[key] if getattr(table, "default_factory", None) else table.setdefault(key, {})
        table[path[-1]] = value
    return True


def _from_json(value: Any) -> Any:
    if isinstance(value, dict):
        return base64.b64decode(value["base64"])
    return tuple(map(_from_json, value)) if isinstance(value, list) else value
