"""Runs a graph as a pattern: natively on LangGraph's own checkpointer, and on Muster."""

import functools
import json
import os

import httpx2
from comparison import Pattern
from langchain_core.messages import BaseMessage
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command
from pydantic import BaseModel
from scripted_model import BASE_URL, call, say

from muster_agents.langgraph import run

os.environ["LANGSMITH_TRACING"] = os.environ["LANGCHAIN_TRACING_V2"] = "false"

PATTERNS = []


def model_of(world, name="scripted"):
    return ChatOpenAI(
        model=name,
        base_url=BASE_URL,
        api_key="none",
        max_retries=0,
        use_responses_api=False,
        http_async_client=world.http,
        http_client=httpx2.Client(transport=httpx2.MockTransport(world.serve), trust_env=False),
    )


def echo(request):
    return say(f"You said {request.text}.")


def calling(name, /, times=1, **arguments):
    """A script that calls a tool, and then says its last result."""

    def script(request):
        if len(request.results) < times:
            return call(name, **(arguments or {"what": request.text}))
        return say(f"Result: {request.results[-1]}")

    return script


def tool_of(world, name):
    async def function(what: str) -> str:
        """Does something."""
        world.effect(name, what)
        return f"{name} {what}"

    function.__name__ = name
    return function


def answering(model):
    async def answer(state):
        return {"messages": [await model.ainvoke(state["messages"])]}

    return answer


def sequence(state=MessagesState, /, **nodes):
    return StateGraph(state).add_sequence(list(nodes.items())).add_edge(START, next(iter(nodes)))


def plain(value):
    """As JSON, without the ids that LangGraph draws."""
    match value:
        case BaseMessage():
            calls = [[it["name"], it["args"]] for it in getattr(value, "tool_calls", ())]
            return [value.type, value.content, *calls]
        case BaseModel():
            return [type(value).__name__, value.model_dump()]
        case dict():
            return {name: plain(item) for name, item in value.items()}
        case list():
            return [plain(item) for item in value]
    return value


def native_answer(answer, value):
    """What a caller of LangGraph resumes with, where Muster's question gets `answer(prompt)`."""

    def decide(request):
        return {"type": "approve" if answer(request["description"]) else "reject"}

    match value:
        case {"action_requests": requests}:
            return {"decisions": list(map(decide, requests))}
        case {"type": "tool_approval"}:
            return decide(value)
        case {"approve": prompt}:
            return answer(prompt)
    return answer(value if isinstance(value, str) else json.dumps(value))


def pattern_of(build, script=echo, *, input=None, config=None, options=None, own=None, **fields):
    """`input` makes the graph's input of a turn's text. `options` are for both runs, and `own` only for Muster's."""
    config, options = config or {}, options or {}

    def graph_of(world):
        if not hasattr(world, "graph"):
            world.graph = build(world)
        return world.graph

    async def natively(world):
        graph, answer = graph_of(world), world.pattern.answer
        graph.checkpointer = InMemorySaver()
        thread = {**config, "configurable": {**config.get("configurable", {}), "thread_id": "native"}}

        async def turn(text):
            given = input(text) if input else {"messages": [{"role": "user", "content": text}]}
            while True:
                result = await graph.ainvoke(given, thread, **options)
                state = await graph.aget_state(thread)
                if not state.tasks or not (state.interrupts or answer("Go on?")):
                    return plain(result)
                answers = {it.id: native_answer(answer, it.value) for it in state.interrupts}
                given = Command(resume=answers) if answers else None

        return turn

    async def on_muster(world, task):
        given = input(task.text) if input else None
        return plain(await run(task, graph_of(world), given, config, **options, **(own or {})))

    return Pattern(build.__name__, script, natively, on_muster, **fields)


def pattern(script=echo, **fields):
    """Adds a function that builds a graph to `PATTERNS`. Its attribute `check` takes the pattern's check."""

    def add(build):
        PATTERNS.append(made := pattern_of(build, script, **fields))
        build.check = functools.partial(setattr, made, "check")
        return build

    return add


def texts(world):
    return [outcome.text for outcome in world.outcomes]


def parts(outcome, kind):
    return [part for part in outcome.parts if part["type"] == kind]


def contents(request):
    return [message["content"] for message in request["messages"]]
