"""What has no native counterpart: later tries, the stream, memory, and what is refused."""

import asyncio
import uuid
from collections import Counter

import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, AIMessageChunk, HumanMessage
from langchain_core.outputs import ChatGenerationChunk
from langchain_core.runnables import RunnableLambda
from langgraph.errors import GraphRecursionError
from langgraph.func import entrypoint
from langgraph.func import task as graph_task
from langgraph.graph import END, START, MessagesState, StateGraph
from langgraph.types import Command, RetryPolicy, interrupt
from langgraph_support import answering, parts, sequence

from muster_agents import Fatal, Retry, TaskFailed, Worker
from muster_agents.langgraph import run


class Model(BaseChatModel):
    """Streams what an async generator yields: texts, or the fields of chunks."""

    chunks: object
    _llm_type = "test"

    def _generate(self, *args, **kwargs):
        raise AssertionError("the model was not streamed")

    def bind_tools(self, tools, **kwargs):
        return self

    async def _astream(self, messages, *args, **kwargs):
        async for chunk in self.chunks(messages):
            fields = chunk if isinstance(chunk, dict) else {"content": chunk}
            yield ChatGenerationChunk(message=AIMessageChunk(**fields))


def saying(*chunks):
    async def generate(messages):
        for chunk in chunks:
            await asyncio.sleep(0)
            yield chunk

    return Model(chunks=generate)


def beside(**nodes):
    builder = StateGraph(MessagesState)
    for name, node in nodes.items():
        builder.add_node(name, node).add_edge(START, name)
    return builder.compile()


def said(state):
    return [message.text for message in state["messages"]]


class Bench:
    """Runs a test's handler, whose tasks are turns of one conversation."""

    def __init__(self, server):
        self.server = server
        worker = Worker()
        worker.task("bench")(self._handle)
        server.serve(worker)

    async def _handle(self, task):
        return await self.handler(task)

    def use(self, handler):
        self.handler, self.conversation = handler, uuid.uuid4().hex

    def use_graph(self, graph, **options):
        async def handler(task):
            return said(await run(task, graph, **options))

        self.use(handler)

    def turn(self, text="go", **fields):
        return self.server.run("bench", text, conversation=self.conversation, **fields)

    def failure(self, text="go", **fields):
        with pytest.raises(TaskFailed) as failed:
            self.turn(text, **fields)
        return failed.value


@pytest.fixture(scope="module")
def bench(comparison):
    return Bench(comparison.server)


def test_the_next_try_runs_only_the_failed_branch_and_takes_back_its_half_answer(bench):
    runs, has_mailed = Counter(), asyncio.Event()

    async def mail(state):
        runs["mail"] += 1
        has_mailed.set()

    async def flaky(messages):
        runs["model"] += 1
        yield "Half "
        if runs["model"] == 1:
            raise Retry(0)
        yield "and whole."

    async def answer(state):
        await has_mailed.wait()
        return await answering(Model(chunks=flaky))(state)

    bench.use_graph(beside(mail=mail, answer=answer))
    assert (bench.turn().text, runs) == ("Half and whole.", {"mail": 1, "model": 2})


def test_a_retry_goes_on_at_the_node_whose_edge_has_failed(bench):
    runs = Counter()

    def edge(state):
        if runs["second"] == 1:
            raise Fatal("no way")
        return "third"

    nodes = {name: lambda state, name=name: runs.update([name]) for name in ("first", "second", "third")}
    builder = sequence(first=nodes["first"], second=nodes["second"]).add_node("third", nodes["third"])
    bench.use_graph(builder.add_conditional_edges("second", edge).compile())
    failed = bench.server.client.submit("bench", "go", conversation=bench.conversation)
    with pytest.raises(TaskFailed, match="no way"):
        failed.result()
    assert failed.retry().result() == ["go"]
    assert runs == {"first": 1, "second": 2, "third": 1}


@pytest.mark.parametrize("is_in_step", [False, True])
def test_each_retry_continues_the_child_of_a_finished_node(bench, is_in_step):
    children, runs, has_child = set(), Counter(), asyncio.Event()

    async def handler(task):
        if task.text == "child":
            await task.step("work", lambda: runs.update(["work"]))
            children.add(task.id)
            has_child.set()
            return await task.receive("never")

        async def starting(state):
            runs["node"] += 1
            await task.start("bench", "child")

        async def run_graph():
            await run(task, sequence(starting=starting).compile(), {"messages": []})

        has_child.clear()
        await (task.step("tool", run_graph) if is_in_step else run_graph())
        await asyncio.wait_for(has_child.wait(), 60)
        raise Fatal("no way")

    bench.use(handler)
    task = bench.server.client.submit("bench", "go")
    for retries in range(3):
        task = task.retry() if retries else task
        with pytest.raises(TaskFailed, match="no way"):
            task.result()
    assert (len(children), runs) == (3, {"node": 1, "work": 1})


def test_equal_calls_in_a_node_start_two_children_and_a_retry_inside_the_node_starts_no_more(bench):
    children = []

    async def handler(task):
        if task.text == "child":
            return

        async def flaky(_):
            children.append(await task.start("bench", "child"))
            if len(children) == 2:
                raise ValueError("once")

        async def starting(state, config):
            children.append(await task.start("bench", "child"))
            await RunnableLambda(flaky).with_retry(wait_exponential_jitter=False).ainvoke(None, config)
            if len(children) == 3:
                raise ConnectionError("once")

        graph = StateGraph(MessagesState).add_edge(START, "starting")
        graph.add_node(starting, retry_policy=RetryPolicy(initial_interval=0, jitter=False))
        await run(task, graph.compile(), {"messages": []})

    bench.use(handler)
    bench.server.client.submit("bench", "go").result()
    first, second = children[:2]
    assert first != second
    assert children == [first, second, second, first, second]


def test_later_tries_get_no_new_recursion_limit(bench):
    runs = []
    graph = sequence(loop=runs.append).add_edge("loop", "loop").compile()

    async def handler(task):
        try:
            await run(task, graph, config={"recursion_limit": 3})
        except GraphRecursionError as error:
            raise Retry(0) from error

    bench.use(handler)
    assert bench.failure().code == "tries_exhausted"
    assert len(runs) == 3


def test_a_task_of_the_functional_api_is_stored_before_the_next_begins(bench):
    stored = []

    async def handler(task):
        @graph_task
        async def act():
            replay = task._attempt.replay
            stored.append(replay.outbox.stored_commits)

        @entrypoint()
        async def workflow(input):
            for _ in range(3):
                await act()

        await run(task, workflow, "go")

    bench.use(handler)
    bench.turn()
    assert 0 < stored[0] < stored[1] < stored[2]


def test_a_reply_is_streamed_before_it_is_whole(bench):
    loops, was_read = [], asyncio.Event()

    async def waiting(messages):
        loops.append(asyncio.get_running_loop())
        yield {"content": [{"type": "reasoning", "reasoning": "Hm."}]}
        yield "First "
        await was_read.wait()
        yield "second."

    bench.use_graph(sequence(answer=answering(Model(chunks=waiting))).compile())
    task = bench.server.client.submit("bench", "go")
    stream = task.text_stream()
    assert next(stream) == "First "
    loops[0].call_soon_threadsafe(was_read.set)
    assert "".join(stream) == "second."
    assert [part["text"] for part in task.parts() if part["type"] == "reasoning"] == ["Hm."]


def test_parallel_replies_are_whole_and_shown_once_after_any_crash(bench):
    bench.use_graph(beside(a=answering(saying("<", "a", ">")), b=answering(saying("<", "a", ">"))))
    assert bench.server.run_with_crashes("bench", "go").text == "<a><a>"


def test_a_node_that_finishes_during_a_streamed_reply_keeps_no_half_of_it(bench):
    async def handler(task):
        has_begun, has_finished = asyncio.Event(), asyncio.Event()

        async def slow(messages):
            yield "Half "
            has_begun.set()
            await has_finished.wait()
            yield "and whole."

        @graph_task
        async def answer():
            return await Model(chunks=slow).ainvoke("go")

        @graph_task
        async def other():
            pass

        @entrypoint()
        async def workflow(input):
            reply = asyncio.ensure_future(answer())
            await asyncio.wait([reply, asyncio.create_task(has_begun.wait())], return_when="FIRST_COMPLETED")
            await other()
            await other()
            has_finished.set()
            await reply

        await run(task, workflow, "go")

    bench.use(handler)
    assert bench.server.run_with_crashes("bench", "go").text == "Half and whole."


def test_a_node_may_write_and_what_it_says_before_an_interrupt_is_shown_once(bench):
    async def handler(task):
        async def ask(state):
            await task.write("Look: ")
            await saying("a ", "draft. ").ainvoke("go")
            await task.write(interrupt("Who?"))

        await run(task, sequence(ask=ask).compile())

    bench.use(handler)
    assert bench.server.run_with_crashes("bench", "go", answers=["Me."]).text == "Look: a draft. Me."


@pytest.mark.parametrize("is_approved", [True, False])
def test_a_subgraphs_static_interrupt_asks_beside_another_nodes_question(bench, is_approved):
    effects, prompts = [], []
    inner = sequence(pay=lambda state: effects.append("pay")).compile(interrupt_before=["pay"])
    bench.use_graph(beside(inner=inner, ask=lambda state: effects.append(interrupt("Who?"))))

    def answer(question):
        prompts.append(question["prompt"])
        return is_approved if question["kind"] == "approval" else "me"

    bench.turn(answers=answer)
    assert prompts == (["Go on with inner?", "Who?"] if is_approved else ["Go on with inner?"])
    assert sorted(effects) == (["me", "pay"] if is_approved else [])


def test_a_static_interrupt_asks_before_the_first_node_and_not_after_the_last(bench):
    graph = sequence(pay=answering(saying("Paid."))).compile(
        interrupt_before=["pay"], interrupt_after=["pay"]
    )
    bench.use_graph(graph)
    assert bench.turn(answers=[False]).text == ""
    assert bench.turn(answers=[True]).text == "Paid."


def paying_agent(**options):
    async def reply(messages):
        if messages[-1].text == "pay":
            yield {"content": "", "tool_calls": [{"id": "c1", "name": "pay", "args": {"euros": 4}}]}
        else:
            yield "Well."

    def pay(euros: int) -> str:
        """Pays."""
        return f"Paid {euros}."

    return create_agent(Model(chunks=reply), [pay], **options)


def test_a_call_that_a_denial_has_left_open_gets_a_result_in_the_next_turn(bench):
    bench.use_graph(paying_agent(interrupt_before=["tools"]))
    bench.turn("pay", answers=[False])
    assert bench.turn("Why?").result == ["pay", "", "[No result]", "Why?", "Well."]


def test_without_approvals_a_person_may_edit_a_call(bench):
    bench.use_graph(paying_agent(middleware=[HumanInTheLoopMiddleware({"pay": True})]), approvals=False)
    edit = {"type": "edit", "edited_action": {"name": "pay", "args": {"euros": 2}}}
    [result] = parts(bench.turn("pay", answers=[{"decisions": [edit]}]), "tool_result")
    assert result["output"].endswith("Paid 2.")


def test_megabytes_of_state_pass_to_the_next_turn(bench):
    def fetch(state):
        page = ("user", f"{len(state['messages']):05}" * 20_000)
        return Command(update={"messages": [page]}, goto="fetch" if len(state["messages"]) < 16 else END)

    async def handler(task):
        return sum(map(len, said(await run(task, sequence(fetch=fetch).compile()))))

    bench.use(handler)
    assert [bench.turn().result for _ in range(2)] == [1_600_002, 1_700_004]


def remembering():
    """Its state has more than the page is shown."""

    def answer(state):
        if state["messages"][-1].text == "fail":
            raise Fatal("no")
        return {"messages": [("system", "note"), AIMessage("Hi.")]}

    return sequence(answer=answer).compile()


def test_the_next_turn_gets_the_state_and_the_turns_that_have_left_none(bench):
    bench.use_graph(remembering())
    bench.turn("one")
    bench.failure("fail")
    assert bench.turn("three").result == ["one", "note", "Hi.", "fail", "[No answer]", "three", "note", "Hi."]


async def without_memory(task):
    return said(await run(task, remembering(), memory=None))


async def with_the_history_as_input(task):
    return said(await run(task, remembering(), {"messages": (await task.history()).openai()}))


async def inside_a_step(task):
    async def agent():
        return said(await run(task, remembering()))

    return await task.step("agent", agent)


@pytest.mark.parametrize("handler", [without_memory, with_the_history_as_input, inside_a_step])
def test_a_run_without_memory_reads_the_conversation_as_it_was_shown(bench, handler):
    bench.use(handler)
    bench.turn("one")
    assert bench.turn("two").result == ["one", "Hi.", "two", "note", "Hi."]


def test_runs_in_parallel_have_their_own_steps_and_memories(bench):
    async def handler(task):
        async def one(name):
            graph = sequence(ask=lambda state: {"messages": [("user", interrupt(name))]}).compile()
            return said(await run(task, graph, {"messages": [HumanMessage(name)]}, memory=name))

        return await asyncio.gather(one("a"), one("b"))

    bench.use(handler)
    bench.turn(answers=lambda question: question["prompt"].upper())
    assert bench.turn(answers=lambda _: "!").result == [["a", "A", "a", "!"], ["b", "B", "b", "!"]]


def test_a_replay_that_would_lack_the_earlier_state_fails(bench):
    graph = sequence(ask=lambda state: {"messages": [interrupt("Who?")]}).compile()

    async def handler(task):
        await run(task, graph, memory="renamed" if task.text == "two" and task.attempt > 1 else "first")

    bench.use(handler)
    bench.turn("one", answers=["Me."])
    assert bench.failure("two", answers=["Me."]).code == "replay_diverged"


def test_a_run_inside_a_node_is_a_subgraph(bench):
    async def handler(task):
        async def consult(state):
            inner = sequence(ask=lambda state: {"messages": [AIMessage(interrupt("Who?"))]}).compile()
            return {"messages": (await run(task, inner, {"messages": ["inner"]}))["messages"][-1]}

        return said(await run(task, sequence(consult=consult).compile()))

    bench.use(handler)
    outcome = bench.turn(answers=["Me."])
    assert (outcome.text, outcome.result) == ("Me.", ["go", "Me."])


def test_a_node_that_uses_an_operation_fails_the_task(bench):
    async def handler(task):
        async def pay(state):
            await task.step("pay", print)

        await run(task, sequence(pay=pay).compile())

    bench.use(handler)
    assert "cannot call other task operations" in str(bench.failure())


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("stream_mode", {"stream_mode": "updates"}),
        ("checkpoint_id", {"config": {"configurable": {"checkpoint_id": "1"}}}),
        ("Command(resume", {"input": Command(resume=True)}),
        ("StateGraph", {"graph": sequence(answer=print)}),
    ],
)
def test_what_cannot_be_honoured_is_refused_by_name(name, options):
    with pytest.raises(Fatal) as refused:
        asyncio.run(run(None, **{"graph": remembering(), **options}))
    assert name in str(refused.value)
