"""The patterns of LangChain's `create_agent` and its middleware."""

import base64
from dataclasses import dataclass

from langchain.agents import AgentState, create_agent
from langchain.agents.middleware import (
    HumanInTheLoopMiddleware,
    ModelCallLimitMiddleware,
    PIIMiddleware,
    SummarizationMiddleware,
    ToolCallLimitMiddleware,
    after_agent,
)
from langchain.agents.structured_output import ToolStrategy
from langchain.tools import ToolRuntime
from langchain_core.messages import ToolMessage
from langchain_core.tools import StructuredTool
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.store.memory import InMemoryStore
from langgraph.types import Command
from langgraph_support import calling, contents, model_of, parts, pattern, sequence, texts, tool_of
from mcp import Client
from mcp.server.mcpserver import MCPServer
from pydantic import BaseModel
from scripted_model import Reply, call, say

PNG = base64.b64encode(b"\x89PNG\r\n\x1a\n" + bytes(range(256)) * 12).decode()


@pattern(calling("search"))
def tools(world):
    return create_agent(model_of(world), [tool_of(world, "search")], system_prompt="Be brief.")


@tools.check
def _(world):
    assert texts(world) == ["Result: search one", "Result: search two", "Result: search three"]
    asked, result, _ = world.outcomes[1].parts
    assert (asked["name"], asked["arguments"]) == ("search", '{"what":"two"}')
    assert (result["call"], result["output"]) == (asked["id"], "search two")
    assert len(world.requests[-1]["messages"]) == 12


class Weather(BaseModel):
    city: str


@pattern(lambda request: call("Weather", city=request.text))
def structured_output(world):
    return create_agent(model_of(world), response_format=ToolStrategy(Weather))


@structured_output.check
def _(world):
    assert world.results[2]["structured_response"] == ["Weather", {"city": "three"}]


def with_sub_agent(request):
    if request.system == "inner":
        return calling("pay")(request)
    return calling("delegate")(request)


@pattern(with_sub_agent, answer=lambda prompt: "two" not in prompt)
def agent_as_tool_with_approval(world):
    review = HumanInTheLoopMiddleware(
        {"pay": {"allowed_decisions": ["approve", "reject"], "description": describe}}
    )
    inner = create_agent(model_of(world), [tool_of(world, "pay")], system_prompt="inner", middleware=[review])

    async def delegate(what: str) -> str:
        """Asks another agent."""
        return (await inner.ainvoke({"messages": [what]}))["messages"][-1].text[:21]

    return create_agent(model_of(world), [delegate])


def describe(tool_call, state, runtime):
    return f"Pay {tool_call['args']['what']}?"


@agent_as_tool_with_approval.check
def _(world):
    assert world.effects == [["pay", "one"], ["pay", "three"]]
    assert texts(world)[:2] == ["Result: Result: pay one", "Result: Result: User rejected"]
    assert [it["name"] for it in parts(world.outcomes[0], "tool_call")] == ["delegate", "approval"]


def paying_twice(request):
    calls = [("pay", {"what": f"{request.text} {number}"}) for number in (1, 2)]
    return say("Done.") if request.results else Reply("Paying. ", calls)


def reviewed(mode):
    def build(world):
        review = HumanInTheLoopMiddleware({"pay": True}, interrupt_mode=mode)
        return create_agent(model_of(world), [tool_of(world, "pay")], middleware=[review])

    build.__name__ = f"approvals_{mode}"
    build = pattern(paying_twice, answer=lambda it: "two 1" not in it, is_parallel=True, repeats_max=2)(build)

    @build.check
    def _(world):
        assert sorted(what for _, what in world.effects) == ["one 1", "one 2", "three 1", "three 2", "two 2"]
        assert texts(world) == ["Paying. Done."] * 3
        denied, approved = (it["id"] for it in parts(world.outcomes[1], "tool_call"))
        results = {
            it["call"]: it.get("denied") or it["output"] for it in parts(world.outcomes[1], "tool_result")
        }
        assert results == {denied: True, approved: "pay two 2"}


reviewed("batched")
reviewed("per_call")


class Desks(AgentState):
    desk: str


def at_desks(request):
    if request.system == "sales" and request.text == "two":
        return call("transfer")
    return say(f"{request.system} here")


@pattern(at_desks)
def handoff(world):
    def transfer(runtime: ToolRuntime) -> Command:
        """Hands over to support."""
        messages = [
            runtime.state["messages"][-1],
            ToolMessage("Transferred.", tool_call_id=runtime.tool_call_id),
        ]
        return Command(goto="support", update={"desk": "support", "messages": messages}, graph=Command.PARENT)

    builder = StateGraph(Desks).add_conditional_edges(START, lambda state: state.get("desk", "sales"))
    builder.add_node("sales", create_agent(model_of(world), [transfer], system_prompt="sales"))
    return builder.add_node("support", create_agent(model_of(world), system_prompt="support")).compile()


@handoff.check
def _(world):
    assert texts(world) == ["sales here", "support here", "support here"]
    assert [it["type"] for it in world.outcomes[1].parts] == ["tool_call", "tool_result", "text"]


@pattern(lambda request: say("Write to boss@example.com"), turns=("I am me@example.com", "two", "three"))
def redacting_guardrail(world):
    return create_agent(model_of(world), middleware=[PIIMiddleware("email", apply_to_output=True)])


@redacting_guardrail.check
def _(world):
    assert texts(world) == ["Write to [REDACTED_EMAIL]"] * 3
    assert "@" not in str(world.requests)


def judged(request):
    if request.body["model"] == "judge":
        return say("UNSAFE" if "two" in request.text else "SAFE")
    return say(f"About {request.text}")


@pattern(judged, own={"stream": False})
def judging_guardrail(world):
    judge = model_of(world, "judge")

    @after_agent
    async def safety(state, runtime):
        answer = state["messages"][-1]
        if (await judge.ainvoke(answer.text)).text == "UNSAFE":
            return {"messages": [answer.model_copy(update={"content": "I cannot say."})]}

    return create_agent(model_of(world), middleware=[safety])


@judging_guardrail.check
def _(world):
    assert texts(world) == ["About one", "I cannot say.", "About three"]
    assert "About two" not in contents(world.requests[-2])


@pattern(
    lambda request: say("A summary." if request.body["model"] == "summary" else f"Re {request.text}"),
    crashed_turns=3,
)
def summarization(world):
    summary = SummarizationMiddleware(
        model_of(world, "summary"), trigger=("messages", 4), keep=("messages", 1)
    )
    return create_agent(model_of(world), middleware=[summary])


@summarization.check
def _(world):
    assert texts(world) == ["Re one", "Re two", "Re three"]
    summary, question = contents(world.requests[-1])
    assert "A summary." in summary and question == "three"


@pattern(calling("search", times=99))
def model_call_limits(world):
    limit = ModelCallLimitMiddleware(run_limit=2, thread_limit=5)
    return create_agent(model_of(world), [tool_of(world, "search")], middleware=[limit])


@model_call_limits.check
def _(world):
    assert len(world.requests) == 5
    assert "run limit (2/2)" in texts(world)[1] and "thread limit (5/5)" in texts(world)[2]


@pattern(
    lambda request: call("search", what=str(len(request.results))) if request.text == "three" else say("Hi.")
)
def tool_call_limit_in_a_subgraph(world):
    limit = ToolCallLimitMiddleware(run_limit=2, exit_behavior="error")
    agent = create_agent(model_of(world), [tool_of(world, "search")], middleware=[limit])
    return sequence(MessagesState, agent=agent).compile()


@tool_call_limit_in_a_subgraph.check
def _(world):
    assert world.results[2] == {"failed": "ToolCallLimitExceededError"}
    assert len(world.effects) == 2


@pattern(lambda request: say("A chart.") if request.results else call("draw"))
def image_from_a_tool(world):
    def draw() -> list:
        """Draws a chart."""
        world.effect("draw")
        return [{"type": "text", "text": "Here."}, {"type": "image", "base64": PNG, "mime_type": "image/png"}]

    return create_agent(model_of(world), [draw])


@image_from_a_tool.check
def _(world):
    results = [it["content"] for it in world.requests[-1]["messages"] if it["role"] == "tool"]
    assert [it[1]["image_url"]["url"] for it in results] == [f"data:image/png;base64,{PNG}"] * 3
    assert PNG[:40] not in str([outcome.parts for outcome in world.outcomes])


@pattern(calling("stock"))
def mcp_tool(world):
    server = MCPServer("shop")
    server.tool()(tool_of(world, "stock"))

    async def stock(what: str) -> str:
        """Asks the shop's MCP server."""
        async with Client(server) as client:
            return (await client.call_tool("stock", {"what": what})).content[0].text

    return create_agent(model_of(world), [StructuredTool.from_function(coroutine=stock)])


@mcp_tool.check
def _(world):
    assert texts(world)[2] == "Result: stock three"


@dataclass
class Caller:
    user: str


@pattern(calling("remember"), options={"context": Caller("u1")}, config={"configurable": {"tier": "gold"}})
def store_context_and_config(world):
    def remember(what: str, runtime: ToolRuntime[Caller]) -> str:
        """Remembers something."""
        runtime.store.put((runtime.context.user,), what, {})
        return " ".join(
            [runtime.config["configurable"]["tier"], *(it.key for it in runtime.store.search(("u1",)))]
        )

    return create_agent(model_of(world), [remember], store=InMemoryStore(), context_schema=Caller)


@store_context_and_config.check
def _(world):
    assert texts(world)[2] == "Result: gold one two three"
