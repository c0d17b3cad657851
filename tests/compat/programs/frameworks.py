"""The same agent in the three Python frameworks, and a graph whose state has the library's own classes.

The archives have tasks that these handlers have begun, so add a new handler instead of changing one.
"""

import json
import os
from collections.abc import Awaitable, Callable
from typing import Any, TypedDict

import agents
import httpx2
import openai
import pydantic_ai
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_openai import ChatOpenAI
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from library_values import LIBRARY_VALUES, check
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from scripted_model import BASE_URL, Request, call, respond, say

from muster_agents import BulkResult, Fatal, Task, Worker
from muster_agents.langgraph import run as run_langgraph
from muster_agents.openai_agents import run as run_openai_agents
from muster_agents.pydantic_ai import run as run_pydantic_ai

TOOLS = ("lookup", "refund", "ship")
# LangGraph turns a tuple into a list.
STORED = {**LIBRARY_VALUES, "BulkResult": BulkResult(3, 2, [])}

agents.set_tracing_disabled(True)
worker = Worker()


def note(task: Task, what: object) -> None:
    print(json.dumps({"task": task.id, "note": what}))


def lines_of(message: dict[str, Any]) -> list[str]:
    content = message.get("content") or []
    blocks = [{"text": content}] if isinstance(content, str) else content
    texts = [it["text"] if "text" in it else it["image_url"]["url"].partition(",")[2] for it in blocks]
    calls = [f"{it['function']['name']}()" for it in message.get("tool_calls") or []]
    return [f"{message['role']}: {text}" for text in texts + calls]


class Shop:
    """The model and the tools of one task. The model calls the tools that the user's message names, in order."""

    def __init__(self, task: Task) -> None:
        self.task = task
        self.http = httpx2.AsyncClient(transport=httpx2.MockTransport(self.reply), trust_env=False)
        self.client = openai.AsyncOpenAI(base_url=BASE_URL, api_key="none", http_client=self.http)

    def reply(self, sent: httpx2.Request) -> httpx2.Response:
        request = Request(json.loads(sent.content))
        note(self.task, [line for message in request.messages for line in lines_of(message)])
        left = [word for word in request.text.split() if word in request.tools][len(request.results) :]
        return respond(request.body, call(left[0]) if left else say("Done."))

    def tool(self, name: str) -> Callable[[], Awaitable[str]]:
        async def run() -> str:
            """Does what its name says."""
            note(self.task, name)
            if name == "ship" and "RECORDING" in os.environ:
                raise Fatal("no van")
            return f"{name} worked"

        run.__name__ = name
        return run


async def with_pydantic_ai(shop: Shop) -> None:
    model = OpenAIChatModel("scripted", provider=OpenAIProvider(openai_client=shop.client))
    tools = [pydantic_ai.Tool(shop.tool(name), requires_approval=name == "refund") for name in TOOLS]
    await run_pydantic_ai(shop.task, pydantic_ai.Agent(model, name="shop", tools=tools))


async def with_openai_agents(shop: Shop) -> None:
    model = agents.OpenAIChatCompletionsModel("scripted", shop.client)
    tools = [
        agents.function_tool(shop.tool(name), needs_approval=name == "refund", failure_error_function=None)
        for name in TOOLS
    ]
    await run_openai_agents(shop.task, agents.Agent("shop", model=model, tools=tools))


async def with_langgraph(shop: Shop) -> None:
    model = ChatOpenAI(
        model="scripted",
        base_url=BASE_URL,
        api_key="none",
        use_responses_api=False,
        http_async_client=shop.http,
    )
    middleware = [HumanInTheLoopMiddleware({"refund": True})]
    tools = [shop.tool(name) for name in TOOLS]
    await run_langgraph(shop.task, create_agent(model, tools, middleware=middleware, name="shop"))


FRAMEWORKS = {
    "pydantic-ai": with_pydantic_ai,
    "openai-agents": with_openai_agents,
    "langgraph": with_langgraph,
}


@worker.task("shop")
async def answer(task: Task) -> None:
    await FRAMEWORKS[task.options["framework"]](Shop(task))
    # A model sees this only if its module has lost the memory and reads the conversation instead.
    await task.write(" Shown only.")


class Values(TypedDict, total=False):
    field: str
    remembered: dict[str, object]
    recorded: dict[str, object]


@worker.task("graph-values")
async def graph_values(task: Task) -> list[str]:
    """LangGraph's own serializer stores these values, and imports their classes by module."""

    async def store(state: Values) -> dict[str, object]:
        note(task, "store")
        return {state["field"]: STORED}

    async def confirm(state: Values) -> None:
        if state["field"] == "recorded":
            interrupt({"approve": "Go on?"})

    graph = StateGraph(Values).add_sequence([store, confirm]).add_edge(START, "store").compile()
    state = await run_langgraph(task, graph, {"field": task.text})
    fields = [field for field in ("remembered", "recorded") if field in state]
    for field in fields:
        for name, value in STORED.items():
            check(f"{field} {name}", state[field][name], value)
    return fields


worker.run()
