"""The patterns of LangGraph's graph API and functional API."""

import operator
from typing import Annotated, TypedDict

from langchain_core.messages import AIMessage, RemoveMessage
from langgraph.channels import DeltaChannel
from langgraph.channels.transcript import TranscriptChannel
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph, add_messages
from langgraph.managed import RemainingSteps
from langgraph.types import Command, RetryPolicy, Send, interrupt
from langgraph_support import answering, contents, echo, model_of, pattern, sequence, texts
from pydantic import BaseModel
from scripted_model import say

ECHOES = ["You said one.", "You said two.", "You said three."]


def noting(world, name):
    return lambda state: world.effect(name, state["messages"][-1].text)


class Route(BaseModel):
    desk: str


class Routed(MessagesState):
    routes: Annotated[list, operator.add]


def routing(request):
    return {"router": say({"desk": request.text}), "private": say("Psst.")}.get(
        request.body["model"], echo(request)
    )


@pattern(routing)
def router(world):
    private = model_of(world, "private")

    async def route(state):
        return {
            "routes": [
                (
                    await model_of(world, "router").with_structured_output(Route).ainvoke(state["messages"])
                ).desk
            ]
        }

    async def think(state):
        await private.with_config(tags=["nostream"]).ainvoke(state["messages"])

    async def choose(state):
        await private.ainvoke("Where to?")
        return "answer"

    builder = sequence(Routed, route=route, think=think, wait=lambda state: None)
    return (
        builder.add_conditional_edges("wait", choose).add_node("answer", answering(model_of(world))).compile()
    )


@router.check
def _(world):
    assert texts(world) == ECHOES
    assert contents(world.requests[-1]) == ["one", ECHOES[0], "two", ECHOES[1], "three"]
    assert world.results[2]["routes"] == ["one", "two", "three"]


class Jokes(MessagesState):
    jokes: Annotated[list, operator.add]


@pattern(lambda request: say("A joke. "), is_parallel=True, repeats_max=3)
def fan_out(world):
    model = model_of(world)

    async def joke(subject):
        return {"jokes": [f"{subject}: {(await model.ainvoke(subject)).text}"]}

    def spread(state):
        return [Send("joke", f"{state['messages'][-1].text} {number}") for number in range(3)]

    builder = StateGraph(Jokes).add_node(joke).add_conditional_edges(START, spread).add_edge("joke", "count")
    return builder.add_node(
        "count", lambda state: {"messages": [("ai", f"{len(state['jokes'])} jokes")]}
    ).compile()


@fan_out.check
def _(world):
    assert texts(world)[2] == "A joke. A joke. A joke. 9 jokes"


@pattern()
def subgraph(world):
    inner = sequence(note=noting(world, "inner"), answer=answering(model_of(world))).compile()
    return sequence(inner=inner, note=noting(world, "outer")).compile()


@subgraph.check
def _(world):
    assert texts(world) == ECHOES


@pattern()
def subgraph_in_a_thread_with_its_own_memory(world):
    model = model_of(world)
    inner = sequence(answer=lambda state: {"messages": [model.invoke(state["messages"])]}).compile(
        checkpointer=True
    )

    def consult(state):
        answer = inner.invoke({"messages": [state["messages"][-1].text.upper()]})["messages"][-1]
        return {"messages": [AIMessage(answer.text)]}

    return sequence(consult=consult).compile()


@subgraph_in_a_thread_with_its_own_memory.check
def _(world):
    assert contents(world.requests[-1]) == ["ONE", "You said ONE.", "TWO", "You said TWO.", "THREE"]
    assert texts(world) == ["You said ONE.", "You said TWO.", "You said THREE."]


@pattern(answer=lambda prompt: "two" not in prompt if prompt.startswith("Send") else f"{prompt[-4:-1]}@")
def interrupts(world):
    def send(state):
        address = interrupt(f"Address for {state['messages'][-2].text}?")
        if interrupt({"approve": f"Send to {address}?"}):
            world.effect("send", address)

    inner = sequence(send=send).compile()
    return sequence(draft=answering(model_of(world)), inner=inner).compile()


@interrupts.check
def _(world):
    assert world.effects == [["send", "one@"], ["send", "ree@"]]


def static_interrupt(name, compile, is_approved, **fields):
    def build(world):
        return compile(sequence(check=noting(world, "check"), pay=noting(world, "pay")))

    build.__name__ = f"{name}_{'approved' if is_approved else 'denied'}"

    @pattern(answer=lambda prompt: is_approved, turns=("one",), **fields)(build).check
    def _(world):
        assert [name for name, _ in world.effects] == (["check", "pay"] if is_approved else ["check"])


def inside(builder):
    return sequence(inner=builder.compile(interrupt_before=["pay"])).compile()


# Only a denial shows that no crash skips the question.
static_interrupt("interrupt_before", lambda it: it.compile(interrupt_before=["pay"]), False)
static_interrupt("interrupt_after", lambda it: it.compile(interrupt_after=["check"]), False)
static_interrupt("interrupt_as_option", lambda it: it.compile(), True, options={"interrupt_before": ["pay"]})
static_interrupt("interrupt_in_a_subgraph", inside, False)
static_interrupt("interrupt_in_a_subgraph", inside, True)


@pattern(answer=lambda prompt: prompt != "Publish two?")
def functional_api(world):
    model = model_of(world)

    @task
    async def draft(messages):
        return await model.ainvoke(messages)

    @task
    def act(*what):
        world.effect(*what)

    @entrypoint()
    async def workflow(input, *, previous):
        messages = add_messages(previous or [], input["messages"])
        reply = await draft(messages)
        await act("save", reply.text)
        if interrupt({"approve": f"Publish {messages[-1].text}?"}):
            await act("publish", reply.text)
        return entrypoint.final(value=reply, save=[*messages, reply])

    return workflow


@functional_api.check
def _(world):
    assert [name for name, _ in world.effects] == ["save", "publish", "save", "save", "publish"]
    assert texts(world) == ECHOES
    assert len(world.requests[-1]["messages"]) == 5


class Question(TypedDict):
    question: str


class Answer(TypedDict):
    answer: str


class Notebook(Question, Answer):
    asked: Annotated[list, operator.add]


@pattern(input=lambda text: {"question": text})
def input_and_output_schemas(world):
    async def answer(state: Notebook):
        reply = await model_of(world).ainvoke(" ".join([*state["asked"], state["question"]]))
        return {"answer": reply.text, "asked": [state["question"]]}

    builder = StateGraph(Notebook, input_schema=Question, output_schema=Answer)
    return builder.add_node(answer).add_edge(START, "answer").compile()


@input_and_output_schemas.check
def _(world):
    assert world.results[2] == {"answer": "You said one two three."}


def extend(items, writes):
    return [*items, *(item for write in writes for item in write)]


class Channels(TypedDict):
    messages: Annotated[list, TranscriptChannel(list)]
    log: Annotated[list, DeltaChannel(extend, snapshot_frequency=3)]


@pattern()
def delta_and_transcript_channels(world):
    def trim(state):
        removed = [RemoveMessage(it.id) for it in state["messages"][:-3]]
        return {"messages": removed, "log": [len(state["messages"])]}

    nodes = {
        "trim": trim,
        "answer": answering(model_of(world)),
        "sum": lambda state: {"log": [sum(state["log"])]},
    }
    return sequence(Channels, **nodes).compile()


@delta_and_transcript_channels.check
def _(world):
    assert world.results[2]["log"] == [1, 1, 3, 5, 5, 15]
    assert contents(world.requests[-1]) == ["two", "You said two.", "three"]
    assert texts(world) == ECHOES


class Looping(MessagesState):
    remaining_steps: RemainingSteps


@pattern(config={"recursion_limit": 4})
def recursion_limit(world):
    def loop(state):
        text, left = state["messages"][-1].text, state["remaining_steps"]
        world.effect(text, left)
        return Command(goto=END if left <= 2 and text != "three" else "loop")

    return sequence(Looping, loop=loop).compile()


@recursion_limit.check
def _(world):
    assert world.results[2] == {"failed": "GraphRecursionError"}
    assert world.effects[-4:] == [["three", 3], ["three", 2], ["three", 1], ["three", 0]]


@pattern(repeats_max=2)
def retry_policy_and_error_handler(world):
    def flaky(state, runtime):
        world.effect(state["messages"][-1].text, runtime.execution_info.node_attempt)
        raise ConnectionError("away")

    builder = StateGraph(MessagesState).add_edge(START, "flaky")
    retry = RetryPolicy(max_attempts=2, initial_interval=0, jitter=False)
    apologise = lambda state: {"messages": [AIMessage("Sorry.")]}  # noqa: E731
    return builder.add_node(flaky, retry_policy=retry, error_handler=apologise).compile()


@retry_policy_and_error_handler.check
def _(world):
    assert texts(world) == ["Sorry."] * 3
    assert len(world.effects) == 6
