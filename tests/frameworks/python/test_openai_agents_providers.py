"""An agent of the OpenAI Agents SDK handles a provider's broken and unusual responses."""

import agents
import httpx2
from openai import AsyncOpenAI
from provider_table import cancel, each_case, in_short, lane, refund, report

from muster_agents.openai_agents import run

agents.set_tracing_disabled(True)
TOOLS = [*map(agents.function_tool, (cancel, report)), agents.function_tool(refund, needs_approval=True)]


class OwnChatModel(agents.OpenAIChatCompletionsModel):
    """Applications often use a subclass."""


def agent_at(api, url, **options):
    http = httpx2.AsyncClient(trust_env=False, verify=False)
    client = AsyncOpenAI(base_url=url, api_key="none", max_retries=0, http_client=http)
    model = (OwnChatModel if api == "chat" else agents.OpenAIResponsesModel)("mock", client)
    return agents.Agent("shop", model=model, tools=TOOLS, **options)


@each_case("chat", "responses")
def test_provider(table, case):
    if case["name"] == "a call's id is reused":
        # The SDK itself rejects the second call.
        case = {**case, "isNative": True, "expected": {"cancelled": ["1"]}}
    table.check(case, agent_at, lambda agent: agents.Runner.run(agent, "go"), run)


def test_a_withheld_answer_keeps_its_citations(table):
    guardrail = agents.OutputGuardrail(lambda *_: agents.GuardrailFunctionOutput(None, False))
    url = lane({"text": "Yes.", "citation": "https://source.example/"})
    _, outcome = table.run(lambda task: run(task, agent_at("responses", url, output_guardrails=[guardrail])))
    assert [in_short(it) or it["text"] for it in outcome.parts] == ["Yes.", "https://source.example/"]


def test_a_cut_answer_of_an_agent_as_tool_fails_the_task(table):
    url = lane(
        {"calls": [["clerk", '{"input": "go"}']]}, {"text": "Ye", "finish": "length"}, {"text": "Yes."}
    )
    desk = agent_at("chat", url).clone(tools=[agent_at("chat", url).as_tool("clerk", "Asks.")])
    task, _ = table.run(lambda task: run(task, desk))
    assert task.get()["error"]["type"] == "answer_truncated"
