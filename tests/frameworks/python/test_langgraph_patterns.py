"""A graph does on Muster what it does without, and what it stores grows in proportion to its work."""

import langgraph_agents  # noqa: F401
import langgraph_graphs  # noqa: F401
import pytest
from attachments import check_attachments
from comparison import IS_FULL_SIZE
from langchain.agents import create_agent
from langchain_core.messages import AIMessage
from langgraph_support import PATTERNS, calling, model_of, pattern_of, sequence, tool_of

from muster_agents.langgraph import run

# These cost most, or take the same ways through the module as others do.
ONLY_AT_FULL_SIZE = {
    "approvals_per_call",
    "interrupt_in_a_subgraph_approved",
    "interrupts",
    "mcp_tool",
    "redacting_guardrail",
    "retry_policy_and_error_handler",
    "structured_output",
    "subgraph",
    "summarization",
    "tool_call_limit_in_a_subgraph",
}
CHOSEN = [it for it in PATTERNS if IS_FULL_SIZE or it.name not in ONLY_AT_FULL_SIZE]


@pytest.mark.parametrize("pattern", CHOSEN, ids=lambda it: it.name)
def test_pattern(comparison, pattern):
    comparison.compare(pattern)


def with_calls(count):
    def agent(world):
        return create_agent(model_of(world), [tool_of(world, "search")])

    return pattern_of(agent, calling("search", times=count, what="word " * 100), turns=("go",))


def with_turns(count):
    def chat(world):
        return sequence(answer=lambda state: {"messages": [AIMessage("word " * 100)]}).compile()

    async def on_muster(world, task):
        # The result would grow with the conversation.
        return len((await whole.on_muster(world, task))["messages"])

    whole = pattern_of(chat)
    counting = pattern_of(chat, turns=[f"turn {number}" for number in range(count)])
    counting.on_muster = on_muster
    return counting


@pytest.mark.parametrize(("make", "short", "full"), [(with_calls, 2, 20), (with_turns, 2, 100)])
def test_ten_times_the_work_stores_ten_times_the_bytes(comparison, make, short, full):
    count = full if IS_FULL_SIZE else short
    few, many = comparison.stored_bytes(make(count)), comparison.stored_bytes(make(10 * count))
    print(f"{make.__name__}: {few} bytes for {count}, {many} for {10 * count}")
    assert 5 * few < many < 13 * few


def test_the_records_have_references_to_files_and_the_model_gets_those_within_the_budget(comparison):
    async def handler(world, task):
        await run(task, create_agent(model_of(world)))

    check_attachments(comparison, handler)
