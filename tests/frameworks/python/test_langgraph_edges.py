"""Turns that have failed, graphs that have changed, and messages that are not LangChain's objects."""

import asyncio
import contextvars
import operator
from contextlib import nullcontext, suppress
from typing import Annotated, TypedDict

import pytest
from budget_cases import BUDGET_CHECKS, log_of
from comparison import Pattern
from context_cases import CHECKS, check_parallel_changes
from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import PIIDetectionError, PIIMiddleware, after_agent
from langchain_core.messages import AIMessage, RemoveMessage
from langchain_core.tools import tool
from langgraph.func import entrypoint
from langgraph.func import task as graph_task
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.runtime import get_runtime
from langgraph.types import Command, interrupt
from langgraph_support import answering, model_of, parts, sequence
from refused_messages import check_refused_messages
from test_langgraph_runs import bench, beside, said, saying  # noqa: F401

from muster_agents import Fatal, Retry
from muster_agents.langgraph import run

# ruff: noqa: F811


class Appended(TypedDict):
    messages: Annotated[list, operator.add]


@pytest.mark.parametrize("state", [MessagesState, Appended])
def test_messages_that_are_dicts_or_tuples_are_shown_once(bench, state):
    def look(_):
        call = {
            "role": "ai",
            "content": "",
            "tool_calls": [{"id": "c1", "name": "look", "args": {}}],
        }
        result = {"role": "tool", "content": "sun", "tool_call_id": "c1"}
        return {"messages": [call, result, ("ai", "Sunny. ")]}

    weather = sequence(state, look=look).compile()
    graph = sequence(
        state,
        weather=weather,
        end=lambda _: {"messages": [{"role": "ai", "content": "Bye."}]},
    )

    async def handler(task):
        await run(task, graph.compile())

    bench.use(handler)
    for outcome in (bench.turn(), bench.turn()):
        assert outcome.text == "Sunny. Bye."
        assert [part["output"] for part in parts(outcome, "tool_result")] == ["sun"]


def test_a_message_that_a_node_has_refused_does_not_fail_the_next_turn(bench):
    def check(state):
        if "bad" in state["messages"][-1].text:
            raise Fatal("refused")

    bench.use_graph(sequence(check=check).compile())
    bench.failure("bad")
    assert bench.turn("good").result == ["bad", "[No answer]", "good"]


@pytest.mark.parametrize("is_caught", [False, True])
def test_a_message_that_a_guardrail_has_blocked_is_in_no_later_turn(bench, is_caught):
    agent = create_agent(saying("Hi."), middleware=[PIIMiddleware("email", strategy="block")])

    async def handler(task):
        with suppress(PIIDetectionError) if is_caught else nullcontext():
            return said(await run(task, agent))

    bench.use(handler)
    (bench.turn if is_caught else bench.failure)("I am a@example.com")
    assert bench.turn("two").result == ["two", "Hi."]


@pytest.mark.parametrize("is_subgraph", [False, True])
def test_a_blocked_message_does_not_reach_a_graph_without_memory(bench, is_subgraph):
    agent = create_agent(saying("Hi."), middleware=[PIIMiddleware("email", strategy="block")])

    async def handler(task):
        async def inner(_state):
            return await run(task, agent)

        graph = sequence(inner=inner).compile() if is_subgraph else agent
        return said(await run(task, graph, memory=None))

    bench.use(handler)
    bench.failure("I am a@example.com")
    turn = bench.turn("two")
    assert turn.result[-2:] == ["two", "Hi."]
    assert "example.com" not in str(turn.result)
    assert codes(turn) == []


def test_an_option_that_a_graph_would_ignore_fails_the_task(bench):
    agent = create_agent(saying("Hi."))

    async def handler(task):
        async def inner(state):
            return await run(task, agent, state, stream=False)

        await run(task, sequence(inner=inner).compile(), **({"memroy": None} if task.text == "typo" else {}))

    bench.use(handler)
    assert "Did you mean 'memory'" in str(bench.failure("typo"))
    assert "`stream` has no effect" in str(bench.failure("subgraph"))


@pytest.mark.parametrize(("stop", "depth"), [("question", 0), ("error", 0), ("question", 2), ("error", 1)])
def test_a_replay_fails_if_the_node_that_is_due_has_been_renamed(bench, stop, depth):
    def send(state):
        if stop == "error":
            raise Retry(0)
        interrupt("Who?")

    def inside_forgiving_node(graph):
        async def outer(state):
            with suppress(Fatal):
                await graph.ainvoke(state)

        return sequence(outer=outer).compile()

    async def handler(task):
        graph = sequence(**{"send" if task.attempt == 1 else "post": send}).compile()
        for _ in range(depth):
            graph = inside_forgiving_node(graph)
        await run(task, graph)

    bench.use(handler)
    failure = bench.failure(answers=["Me."])
    assert failure.code == "replay_diverged"
    assert "'send'" in str(failure)


def test_a_replay_fails_if_a_node_of_a_subgraph_in_a_thread_has_been_renamed(bench):
    async def handler(task):
        def outer(state):
            name = "send" if task.attempt == 1 else "post"
            return sequence(**{name: lambda _: interrupt("Who?") and None}).compile().invoke(state)

        await run(task, sequence(outer=outer).compile())

    bench.use(handler)
    assert "no longer has the node 'send'" in str(bench.failure(answers=["Me."]))


def test_a_replay_fails_if_the_target_of_a_begun_join_has_been_renamed(bench):
    async def handler(task):
        target = "send" if task.attempt == 1 else "post"
        graph = sequence(draft=lambda _: None, ask=lambda _: interrupt("Who?") and None)
        graph.add_node(target, lambda _: None).add_edge(["draft", "ask"], target)
        await run(task, graph.compile())

    bench.use(handler)
    assert "'send'" in str(bench.failure(answers=["Me."]))


async def call_nodes(world, task, context, tools):
    def as_node(function):
        async def node(_):
            await function(get_runtime().context)

        return node

    await run(
        task,
        beside(**{tool.__name__: as_node(tool) for tool in tools}),
        context=context,
    )


# Nodes may run in threads.
@pytest.mark.parametrize("check", [check for check in CHECKS if check is not check_parallel_changes])
def test_changes_to_the_context(comparison, check):
    check(comparison, call_nodes)


def codes(outcome):
    return [warning["code"] for warning in outcome.warnings if warning["code"] != "usage_missing"]


@pytest.mark.parametrize("check", BUDGET_CHECKS)
def test_budgets_and_names(comparison, check):
    def run_agent(world, task, tool, name="a", **options):
        model = model_of(world).model_copy(update={"stream_usage": None})
        return run(task, create_agent(model, [tool], name=name), **options)

    check(comparison, run_agent)


def test_a_renamed_graph_with_its_own_input_reports_the_unused_memory(comparison):
    async def handler(world, task):
        await run(task, sequence(idle=lambda _: None).compile(name=task.text), {"messages": [task.text]})

    world = comparison.on_muster(Pattern("", None, None, handler, turns=("old", "new", "new")))
    assert [len(log_of(comparison, outcome)) for outcome in world.outcomes] == [0, 1, 0]


class Counted(MessagesState):
    count: int


def test_a_state_that_is_foreign_or_would_not_be_saved_fails_the_task(bench):
    async def handler(task):
        node, thread, *again = task.text.split()
        graph = StateGraph(Counted).add_node(node, lambda _: {"count": 1}).add_edge(START, node).compile()
        for _ in (node, *again):
            await run(task, graph, config={"configurable": {"thread_id": thread}})

    bench.use(handler)
    assert codes(bench.turn("a first")) == codes(bench.turn("a first")) == []
    assert "`thread_id` has no effect" in str(bench.failure("a second"))
    assert "a graph with other nodes" in str(bench.failure("b first"))
    assert "would not be saved" in str(bench.failure("a first again"))


def test_the_turn_after_a_blocked_one_reports_no_lost_state(bench):
    class CountedAgent(AgentState):
        count: int

    @after_agent(state_schema=CountedAgent)
    def count(_state, _runtime):
        return {"count": 1}

    middleware = [PIIMiddleware("email", strategy="block"), count]
    bench.use_graph(create_agent(saying("Hi."), middleware=middleware))
    bench.failure("I am a@example.com")
    assert codes(bench.turn("two")) == []


@pytest.mark.parametrize("inner_work", ["node", "request"])
def test_a_node_whose_budget_runs_out_waits_without_running_again(bench, inner_work):
    events = []
    inner = sequence(note=lambda _: events.append("inner")).compile()

    async def research(state):
        events.append("research")
        await saying("One.").ainvoke(state["messages"])
        await (inner.ainvoke(state) if inner_work == "node" else saying("Two.").ainvoke("go"))
        events.append("done")

    bench.use_graph(sequence(research=research).compile())
    asked = []
    bench.turn(budget={"requests": 1}, if_spent="ask", answers=lambda _: asked.append(events[:]) or True)
    assert asked[0] == ["research"]
    assert events == ["research", *["inner"] * (inner_work == "node"), "done"]


def test_a_reply_that_cannot_be_taken_back_fails_the_task(bench):
    async def handler(task):
        @graph_task
        async def save():
            pass

        @entrypoint()
        async def answer(input):
            await saying("Hi.").ainvoke("Hello")
            await save()
            await save()
            if task.attempt == 1:
                raise Retry(0)

        await run(task, answer)

    bench.use(handler)
    assert bench.failure().code == "output_not_taken_back"


def test_each_run_of_a_node_has_one_idempotency_key_in_all_tries(bench):
    keys = []

    async def handler(task):
        async def pay(state):
            keys.append(await task.idempotency_key())
            if len(keys) == 1:
                raise Retry(0)

        await run(task, sequence(first=pay, second=pay).compile())

    bench.use(handler)
    bench.turn()
    assert keys[0] == keys[1] != keys[2]


def asking_twice():
    def ask(_):
        interrupt({"approve": "Refund?"})
        interrupt("Really?")

    return sequence(ask=ask).compile()


@pytest.mark.parametrize("option", ["approver", "to"])
def test_both_names_of_the_option_address_questions_to_the_approver(comparison, option):
    async def handler(world, task):
        await run(task, asking_twice(), **{option: "owner"})

    assert comparison.respondents(None, handler) == ["owner", "owner"]


def test_a_task_continues_if_format_0_ignored_its_approver(comparison):
    async def handler(world, task):
        if task.attempt == 1:
            task._attempt.replay.records.format_of = lambda _: 0
        await run(task, asking_twice(), approver="owner" if task.attempt > 1 else None)

    assert comparison.respondents(None, handler) == ["client", "owner"]


def test_a_subgraph_s_question_for_the_owner_never_reaches_the_client(bench):
    async def handler(task):
        async def inner(state):
            return await run(task, asking_twice(), state, to="owner")

        await run(task, sequence(inner=inner).compile(), approver=task.text)

    bench.use(handler)
    assert 'Pass approver="owner"' in str(bench.failure("client"))
    bench.turn("owner", answers=[True, "Yes."])


@pytest.mark.parametrize(
    ("change", "stream", "text"),
    [
        ("copy", None, "No."),
        ("remove", None, "No."),
        ("none", None, "Secret."),
        ("copy", False, "No."),
        ("remove", True, "Secret.No."),
    ],
)
def test_a_guardrail_that_may_replace_an_answer_holds_it_back(bench, change, stream, text):
    @after_agent
    def guard(state, runtime):
        answer = state["messages"][-1]
        changes = {
            "copy": [answer.model_copy(update={"content": "No."})],
            "remove": [RemoveMessage(answer.id), AIMessage("No.")],
            "none": [],
        }
        return {"messages": changes[change]}

    async def handler(task):
        await run(task, create_agent(saying("Secret."), middleware=[guard]), stream=stream)

    bench.use(handler)
    assert bench.turn("one").text == text


def redact(state):
    return {"messages": [state["messages"][-1].model_copy(update={"content": "No."})]}


def test_a_held_answer_is_written_once_before_a_question_and_keeps_its_place(bench):
    def confirm(_):
        interrupt("Send?")
        return {"messages": [("ai", "Sent.")]}

    nodes = {"draft": answering(saying("Secret.")), "redact": redact, "answer": answering(saying("Bye."))}
    bench.use_graph(sequence(**nodes, confirm=confirm).compile())
    assert [part["text"] for part in parts(bench.turn(answers=["Yes."]), "text")] == ["No.Bye.", "Sent."]


def test_a_reply_that_its_own_node_edits_is_taken_back(bench):
    async def answer(state):
        return redact({"messages": [await saying("Secret.").ainvoke(state["messages"])]})

    bench.use_graph(sequence(answer=answer).compile())
    assert bench.turn().text == "No."


def test_a_guardrail_that_no_edge_shows_fails_the_task(bench):
    async def draft(state):
        return Command(update=await answering(saying("Secret."))(state), goto="redact")

    bench.use_graph(sequence(draft=draft).add_node(redact).compile())
    assert bench.failure().code == "output_not_taken_back"


def test_a_message_that_the_handler_refused_is_hidden(comparison):
    check_refused_messages(comparison, lambda world, task: run(task, create_agent(model_of(world))))


def test_unnamed_agents_with_other_tools_or_fields_do_not_share_a_state(bench):
    class WithNote(AgentState):
        note: str

    @after_agent(state_schema=WithNote)
    def note(_state, _runtime):
        return {"note": "private"}

    async def handler(task):
        tools = [tool(name, description="Acts.")(lambda: None) for name in task.text.split()]
        await run(task, create_agent(saying("Hi."), tools, middleware=[note] * ("noting" in task.text)))

    bench.use(handler)
    assert [codes(bench.turn(text)) for text in ("look", "look pay", "pay noting")] == [[], [], []]
    for text in ("pay", "refund_noting"):
        assert "memory='langgraph:LangGraph'" in str(bench.failure(text))


def test_a_callback_in_the_context_of_another_tasks_node_writes_to_its_own_task(bench):
    """A shared client's reader has the context of the node that has used the client first."""
    contexts = []

    async def connect(_state):
        contexts.append(contextvars.copy_context())

    async def handler(task):
        async def fetch():
            await contexts[0].run(asyncio.ensure_future, task.write("mine"))

        if task.text == "connect":
            await run(task, sequence(connect=connect).compile())
        else:
            await task.step("fetch", fetch)

    bench.use(handler)
    assert [bench.turn(text).text for text in ("connect", "fetch")] == ["", "mine"]
