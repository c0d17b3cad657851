"""A graph handles a provider's broken and unusual responses, and its users read only the answer, once."""

import asyncio
import dataclasses
import importlib
import sys

import httpx2
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelFallbackMiddleware,
    ModelRetryMiddleware,
    wrap_model_call,
    wrap_tool_call,
)
from langchain_core.caches import InMemoryCache
from langchain_core.messages import AIMessage
from langchain_core.output_parsers import JsonOutputParser
from langchain_core.tools import tool
from langchain_openai import ChatOpenAI
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.prebuilt import ToolNode
from langgraph.types import RetryPolicy
from langgraph_support import answering, sequence
from provider_table import cancel, cancelled, each_case, in_short, lane, refund, report, requests_to

from muster_agents.langgraph import _requirements, run

TOOLS = list(map(tool, (cancel, refund, report)))
YES, BROKEN = {"text": "Yes, gladly."}, {"text": "No, never", "cut": "end"}


def model_at(url, api="chat", **options):
    """The short run does not import the clients of Anthropic and Google, which takes seconds."""
    options |= {"model": "mock", "base_url": url, "api_key": "none", "max_retries": 0}
    if api == "anthropic":
        return importlib.import_module("langchain_anthropic").ChatAnthropic(**options)
    if api == "gemini":
        return importlib.import_module("langchain_google_genai").ChatGoogleGenerativeAI(**options)
    plain = {"trust_env": False, "verify": False}
    clients = {"http_client": httpx2.Client(**plain), "http_async_client": httpx2.AsyncClient(**plain)}
    return ChatOpenAI(use_responses_api=api == "responses", **clients, **options)


def agent_at(api, url):
    return create_agent(model_at(url, api), TOOLS, middleware=[HumanInTheLoopMiddleware({"refund": True})])


@each_case()
def test_provider(table, case):
    table.check(case, agent_at, lambda agent: agent.ainvoke({"messages": ["go"]}), run)


@wrap_model_call
async def ask_twice(request, handler):
    await handler(request)
    return await handler(request)


@wrap_model_call
async def replace(request, handler):
    [reply] = (await handler(request)).result
    return AIMessage(YES["text"], id=reply.id)


def with_retry_policy(model):
    async def answer(state):
        reply = await model.ainvoke("go")
        assert reply.text == YES["text"]
        return {"messages": [reply]}

    retry = RetryPolicy(initial_interval=0, jitter=False, retry_on=AssertionError)
    return StateGraph(MessagesState).add_node(answer, retry_policy=retry).add_edge(START, "answer").compile()


DISCARDING = {
    "retry": (
        [BROKEN, YES],
        lambda it: create_agent(it, middleware=[ModelRetryMiddleware(initial_delay=0.1)]),
    ),
    "fallback": ([BROKEN, YES], lambda it: create_agent(it, middleware=[ModelFallbackMiddleware(it)])),
    "with_fallbacks": ([BROKEN, YES], lambda it: sequence(a=answering(it.with_fallbacks([it]))).compile()),
    "retry policy": ([{"text": "No."}, YES], with_retry_policy),
    "asked twice": ([YES, YES], lambda it: create_agent(it, middleware=[ask_twice])),
    "replaced": ([{"text": "No."}], lambda it: create_agent(it, middleware=[replace])),
}


@pytest.mark.parametrize("name", DISCARDING)
def test_a_discarded_reply_is_taken_back_without_another_try_or_request(table, name):
    replies, build = DISCARDING[name]
    graph = build(model_at(url := lane(*replies)))
    task, outcome = table.run(lambda task: run(task, graph), tries_max=1)
    assert (outcome.text, len(requests_to(url))) == (YES["text"], len(replies))
    assert int(task.usage()["own"]["requests"]) == len(replies)


@pytest.mark.parametrize("is_subgraph", [False, True])
def test_the_requests_of_wrapping_hooks_are_private_and_the_answer_streams(table, is_subgraph):
    judge, written = model_at(lane({"text": "Likely a fraud."})), []

    # The name is that of LangChain's own function, which must not make the request public.
    async def _execute_model_async():
        await judge.ainvoke("Judge.")

    async def triage(request, handler):
        await asyncio.gather(judge.ainvoke("Judge."))
        await _execute_model_async()
        response = await handler(request)
        await judge.ainvoke("Judge.")
        return response

    async def audit(request, handler):
        await judge.ainvoke("Judge.")
        return await handler(request)

    async def handler(task):
        write = task._attempt.replay.write
        task._attempt.replay.write = lambda scope, part: written.append(part) or write(scope, part)
        await run(task, sequence(agent=agent).compile() if is_subgraph else agent)

    model = model_at(lane({"calls": [["cancel", "{}"]]}, YES))
    agent = create_agent(model, TOOLS, middleware=[wrap_model_call(triage), wrap_tool_call(audit)])
    table.run(handler)
    assert [it["text"] for it in written if it["type"] == "text"] == ["Yes, ", "gladly."]


def test_a_reply_that_is_taken_back_survives_a_crash_at_any_point(table):
    fallback = ModelFallbackMiddleware(model_at(lane(YES)))
    agent = create_agent(model_at(lane(BROKEN)), middleware=[fallback])
    table.handler = lambda task: run(task, agent)
    assert table.server.run_with_crashes("provided", "go").text == YES["text"]


def test_an_output_that_the_token_limit_made_unreadable_is_not_retried(table):
    url = lane({"text": "Here is", "finish": "length"})
    graph = sequence(answer=answering(model_at(url) | JsonOutputParser())).compile()
    assert (table.run(lambda task: run(task, graph))[1], len(requests_to(url))) == (None, 1)


def test_the_turn_after_a_cut_call_shows_only_its_answer(table):
    agent = agent_at("chat", lane({"calls": [["cancel", '{"order": "12']], "finish": "length"}, YES))
    outcomes = [table.run(lambda task: run(task, agent), conversation="cut")[1] for _ in range(2)]
    assert [it["type"] for it in outcomes[1].parts] == ["text"]


def test_half_a_stream_is_not_cached(table):
    agent = create_agent(model_at(lane(BROKEN, YES), cache=InMemoryCache()))
    assert table.run(lambda task: run(task, agent))[1].text == YES["text"]


def test_a_cut_call_does_not_run_if_a_node_joins_the_chunks_itself(table):
    url = lane({"calls": [["cancel", '{"order": "12']], "finish": "length"})

    async def answer(state):
        first, *rest = [chunk async for chunk in model_at(url).astream("go")]
        return {"messages": [first + rest]}

    _, outcome = table.run(lambda task: run(task, sequence(answer=answer, tools=ToolNode(TOOLS)).compile()))
    assert (outcome, cancelled, len(requests_to(url))) == (None, [], 1)


def test_a_withheld_answer_keeps_its_citations(table):
    agent = agent_at("responses", lane({"text": "Yes.", "citation": "https://source.example/"}))
    _, outcome = table.run(lambda task: run(task, agent, stream=False))
    assert [in_short(it) or it["text"] for it in outcome.parts] == ["Yes.", "https://source.example/"]


def test_an_unsupported_runtime_or_version_is_refused_at_import(monkeypatch):
    with pytest.raises(ImportError, match=r"needs langgraph 99\.0 or newer"):
        dataclasses.replace(_requirements.FRAMEWORK, oldest=(99, 0)).check({})
    with pytest.raises(ImportError, match=r"lacks langgraph\.types\.Command\._gone"):
        _requirements.FRAMEWORK.check({"langgraph.types": "Command.goto Command._gone"})
    monkeypatch.setattr("langgraph._internal._constants.TASKS", "renamed")
    with pytest.raises(ImportError, match=r"lacks .*TASKS"):
        importlib.reload(_requirements)
    monkeypatch.setattr(sys, "version_info", (3, 10, 14))
    with pytest.raises(ImportError, match=r"needs Python 3\.11"):
        importlib.reload(_requirements)
