"""Finds the nodes whose answer a later node may replace. Any of the application's nodes may be such a guardrail."""

from collections.abc import Set
from typing import Any

from langgraph.constants import END
from langgraph.prebuilt import ToolNode

from ._memory import Graph

# These middleware nodes never change the text of an answer.
_HARMLESS_PREFIXES = (
    "HumanInTheLoopMiddleware",
    "ModelCallLimitMiddleware",
    "TodoListMiddleware",
    "ToolCallLimitMiddleware",
)
_HARMLESS_SUFFIXES = (".before_agent", ".before_model")


def may_replace_answer_of(graph: Graph, name: str) -> bool:
    """Returns whether a node can run between the node `name` and the graph's end.

    A path through a tool does not count, because a reply that calls tools is not the answer.
    """
    builder = getattr(graph, "builder", None)
    if not builder or name not in builder.nodes or "messages" not in graph.channels:
        return False

    avoided = {name, *(other for other, node in graph.nodes.items() if isinstance(node.bound, ToolNode))}
    return any(
        END in _reachable_from(builder, later, avoided)
        for later in _reachable_from(builder, name, avoided) - {END}
        if not later.startswith(_HARMLESS_PREFIXES) and not later.endswith(_HARMLESS_SUFFIXES)
    )


def _reachable_from(builder: Any, first: str, avoided: Set[str]) -> set[str]:
    found: set[str] = set()
    pending = [first]
    for name in pending:
        new = _successors_of(builder, name) - found - avoided
        found |= new
        pending += new - {END}
    return found


def _successors_of(builder: Any, name: str) -> set[str]:
    successors = {target for source, target in builder.edges if source == name}
    successors |= {target for sources, target in builder.waiting_edges if name in sources}
    successors |= set(builder.nodes[name].ends or ())
    for branch in builder.branches.get(name, {}).values():
        # An edge without a list of targets may lead anywhere.
        successors |= set(branch.ends.values()) if branch.ends else {*builder.nodes, END}
    return successors & {*builder.nodes, END} or {END}
