"""An agent of pydantic-ai handles a provider's broken and unusual responses."""

import time
from email.utils import formatdate

import httpx2
import pytest
from openai import AsyncOpenAI
from provider_table import cancel, each_case, in_short, lane, refund, report, requests_to
from pydantic_ai import Agent, Tool
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider

from muster_agents import Retry
from muster_agents._frameworks.provider_errors import decide_retry
from muster_agents.pydantic_ai import run

TOOLS = [Tool(cancel), Tool(report), Tool(refund, requires_approval=True)]


def model_at(api, url):
    """The short run does not import the clients of Anthropic and Google, which takes seconds."""
    if api == "anthropic":
        from anthropic import AsyncAnthropic
        from pydantic_ai.models.anthropic import AnthropicModel
        from pydantic_ai.providers.anthropic import AnthropicProvider

        client = AsyncAnthropic(base_url=url, api_key="none", max_retries=0)
        return AnthropicModel("mock", provider=AnthropicProvider(anthropic_client=client))
    if api == "gemini":
        from pydantic_ai.models.google import GoogleModel
        from pydantic_ai.providers.google import GoogleProvider

        return GoogleModel("mock", provider=GoogleProvider(base_url=url, api_key="none"))
    http = httpx2.AsyncClient(trust_env=False, verify=False)
    client = AsyncOpenAI(base_url=url, api_key="none", max_retries=0, http_client=http)
    kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
    return kind("mock", provider=OpenAIProvider(openai_client=client))


@each_case()
def test_provider(table, case):
    table.check(case, lambda *at: Agent(model_at(*at), tools=TOOLS), lambda agent: agent.run("go"), run)


@pytest.mark.parametrize("failure", [{"status": 400}, {"text": "No", "cut": "error"}])
def test_a_fallback_answers_for_a_model_that_always_fails(table, failure):
    model = FallbackModel(model_at("chat", lane(failure)), model_at("chat", lane({"text": "Yes."})))
    assert table.run(lambda task: run(task, Agent(model)))[1].text == "Yes."


def test_a_request_that_every_fallback_rejects_is_not_retried(table):
    url = lane({"status": 400})
    _, outcome = table.run(
        lambda task: run(task, Agent(FallbackModel(model_at("chat", url), model_at("chat", url))))
    )
    assert (outcome, len(requests_to(url))) == (None, 2)


def test_a_withheld_answer_keeps_its_citations(table):
    agent = Agent(model_at("responses", lane({"text": "Yes.", "citation": "https://source.example/"})))
    agent.output_validator(lambda text: text)
    _, outcome = table.run(lambda task: run(task, agent))
    assert [in_short(it) or it["text"] for it in outcome.parts] == ["Yes.", "https://source.example/"]


def test_the_next_try_waits_as_long_as_the_provider_asks_up_to_ten_minutes():
    tomorrow = formatdate(time.time() + 86_400, usegmt=True)
    for name, value, ms in [
        ("retry-after-ms", "70", 70),
        ("retry-after", "7", 7000),
        ("retry-after", tomorrow, 600_000),
    ]:
        decide_retry(error := ModelHTTPError(429, "mock", headers={name: value}), lambda _: True)
        assert isinstance(error, Retry) and error.after_ms == ms
