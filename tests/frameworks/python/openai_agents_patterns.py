"""Agents in the patterns of the OpenAI Agents SDK's manual, on chat completions."""

import asyncio
import json
from dataclasses import dataclass, field

import agents
from agents import (
    Agent,
    AgentHooks,
    GuardrailFunctionOutput,
    ModelSettings,
    RunContextWrapper,
    RunHooks,
    Runner,
    ToolGuardrailFunctionOutput,
    function_tool,
    handoff,
)
from agents.extensions.handoff_filters import remove_all_tools
from agents.mcp import MCPServer
from comparison import Pattern
from mcp.types import CallToolResult, TextContent, Tool
from openai_agents_runs import by_agent, checks, config, in_turn, outputs, parts, pattern, texts, tool
from pydantic import BaseModel
from scripted_model import Reply, call, say

from muster_agents import openai_agents


class Forecast(BaseModel):
    city: str
    degrees: tuple[int, int]


class Opaque:
    def __str__(self):
        return "an opaque object"


def report(request):
    if not request.results:
        return Reply("Looking. ", [("forecast", {}), ("opaque", {})])
    return say({"city": request.text, "degrees": [1, 2]})


@pattern(report, is_parallel=True, repeats_max=2)
def structured_output_after_parallel_calls(world):
    tools = [tool(world, "forecast", Forecast(city="Oslo", degrees=(1, 2))), tool(world, "opaque", Opaque())]
    return Agent("a", tools=tools, output_type=Forecast)


@checks(structured_output_after_parallel_calls)
def _(world):
    assert outputs(world)[2] == {"city": "three", "degrees": [1, 2]}
    results = [it["content"] for it in world.requests[-1]["messages"] if it["role"] == "tool"]
    assert results == ["city='Oslo' degrees=(1, 2)", "an opaque object"] * 3


def pay_and_delete(request):
    return say("; ".join(request.results)) if request.results else Reply(calls=[("pay", {}), ("delete", {})])


@pattern(pay_and_delete, answer=lambda prompt: "pay" in prompt)
def approvals(world):
    return Agent("a", tools=[tool(world, name, needs_approval=True) for name in ("pay", "delete")])


@checks(approvals)
def _(world):
    assert world.effects == [["pay"]] * 3
    assert [part.get("output", "denied") for part in parts(world, "tool_result")] == [
        "denied",
        "pay done",
    ] * 3


@pattern(
    lambda request: in_turn(call("pay", euros=json.loads(request.text)))(request),
    turns=("5", "500", '"5"'),
    answer=lambda _: False,
)
def approval_by_arguments(world):
    async def is_large(_context, arguments, _id):
        world.effect("checked", arguments)
        return arguments["euros"] == 500

    @function_tool(needs_approval=is_large)
    async def pay(euros: int):
        world.effect("paid", euros)

    return Agent("a", tools=[pay])


@checks(approval_by_arguments)
def _(world):
    # The SDK asks about the third, whose arguments change in validation.
    assert [effect for effect in world.effects if effect[0] == "paid"] == [["paid", 5]]


def triage(request):
    return say("triage") if request.text == "one" else call("transfer_to_billing")


def desk(world):
    return Agent("triage", instructions="triage", handoffs=[Agent("billing", instructions="billing")])


ROUTING = by_agent(triage=triage, billing=lambda _: say("billing"))
handoff_that_lasts = pattern(ROUTING)(desk)
handoff_in_each_turn = pattern(ROUTING, use_last_agent=False, settings={"nest_handoff_history": True})(desk)


@checks(handoff_that_lasts)
def _(world):
    assert (texts(world), len(world.requests)) == (["triage", "billing", "billing"], 4)
    assert "transfer_to_billing" in json.dumps(world.requests[-1]["messages"])


@checks(handoff_in_each_turn)
def _(world):
    assert (texts(world), len(world.requests)) == (["triage", "billing", "billing"], 5)
    assert "CONVERSATION HISTORY" in json.dumps(world.requests[-1])


class Reason(BaseModel):
    reason: str


@dataclass
class Booking:
    reason: str = ""
    seats: list = field(default_factory=list)


@pattern(
    by_agent(
        triage=in_turn(call("look"), call("transfer_to_seats", reason="a seat")),
        seats=lambda request: say(request.system) if request.results else call("reserve"),
    ),
    context_type=Booking,
)
def handoff_with_input_and_filter(world):
    def note(context, given):
        world.effect("handed off", given.reason)
        context.context.reason = given.reason

    seats = Agent(
        "seats",
        instructions=lambda context, _: f"seats for {context.context.reason}",
        tools=[tool(world, "reserve", needs_approval=True)],
    )
    to_seats = handoff(seats, on_handoff=note, input_type=Reason, input_filter=remove_all_tools)
    return Agent("triage", instructions="triage", tools=[tool(world, "look")], handoffs=[to_seats])


@checks(handoff_with_input_and_filter)
def _(world):
    assert texts(world) == ["seats for a seat"] * 3
    assert world.effects == [["look"], ["handed off", "a seat"], *[["reserve"]] * 3]
    assert "look done" not in json.dumps(world.requests[2])


def choose_and_pay(request):
    if "pay" not in request.tools:
        return Reply(calls=[("choose", {"seat": f"{request.text}-{side}"}) for side in "ab"])
    return say(request.system) if "paid" in request.results else call("pay")


@pattern(
    choose_and_pay, context_type=Booking, settings={"tool_execution": {"max_function_tool_concurrency": 1}}
)
def context_that_tools_change(world):
    @function_tool
    def choose(context: RunContextWrapper[Booking], seat: str):
        world.effect("chosen", seat)
        context.context.seats.append(seat)
        context.context.reason = "unpaid"

    @function_tool(needs_approval=True, is_enabled=lambda context, _: bool(context.context.reason))
    def pay(context: RunContextWrapper[Booking]):
        world.effect("paid", context.context.seats)
        return "paid"

    class Reset(AgentHooks):
        async def on_end(self, context, *_):
            context.context.reason = ""

    return Agent(
        "a", instructions=lambda it, _: " ".join(it.context.seats), tools=[choose, pay], hooks=Reset()
    )


@checks(context_that_tools_change)
def _(world):
    assert texts(world)[2] == "one-a one-b two-a two-b three-a three-b"


def nested(world, **options):
    tools = [tool(world, "look"), tool(world, "refund", needs_approval=True)]
    billing = Agent("billing", instructions="billing", tools=tools)
    return Agent("desk", instructions="desk", tools=[billing.as_tool("billing", "", **options)])


NESTED = by_agent(desk=in_turn(call("billing", input="go")), billing=in_turn(call("look"), call("refund")))
approval_in_an_agent_as_tool = pattern(NESTED)(nested)
denial_in_an_agent_as_tool = pattern(NESTED, answer=lambda _: False)(nested)


@checks(approval_in_an_agent_as_tool)
def _(world):
    assert texts(world)[0] == "one: go: look done; refund done"
    assert world.results[0]["usage"][0] == 5


@checks(denial_in_an_agent_as_tool)
def _(world):
    assert world.effects == [["look"]] * 3
    assert "not approved" in texts(world)[0]


def translate(request):
    if not request.results:
        return Reply(calls=[(name, {"input": request.text}) for name in ("french", "spanish")])
    return say("; ".join(request.results)) if "send done" in request.results else call("send")


@pattern(
    by_agent(desk=translate, french=lambda _: say("oui"), spanish=lambda _: say("si")),
    is_parallel=True,
    repeats_max=2,
)
def parallel_agents_as_tools(world):
    tools = [Agent(name, instructions=name).as_tool(name, "") for name in ("french", "spanish")]
    return Agent("desk", instructions="desk", tools=[*tools, tool(world, "send", needs_approval=True)])


@checks(parallel_agents_as_tools)
def _(world):
    assert (texts(world)[0], world.results[0]["usage"][0]) == ("oui; si; send done", 5)


@pattern(
    by_agent(judge=lambda request: say("block" if request.text == "two" else "pass"), a=in_turn(call("pay")))
)
def input_guardrail_that_asks_a_model(world):
    @agents.input_guardrail(run_in_parallel=False)
    async def screen(_context, _agent, items):
        verdict = await Runner.run(Agent("judge", instructions="judge"), items[-1:], run_config=config(world))
        return GuardrailFunctionOutput(verdict, verdict.final_output == "block")

    return Agent(
        "a", instructions="a", tools=[tool(world, "pay", needs_approval=True)], input_guardrails=[screen]
    )


@checks(input_guardrail_that_asks_a_model)
def _(world):
    assert world.results[1] == {"failed": "InputGuardrailTripwireTriggered"}
    assert "two" not in json.dumps(world.requests[-1])


def no_three(world):
    @agents.output_guardrail
    def check(_context, _agent, output):
        world.effect("checked", output)
        return GuardrailFunctionOutput(None, "three" in output)

    return check


@pattern(in_turn(call("look")))
def output_guardrail(world):
    return Agent("a", tools=[tool(world, "look")], output_guardrails=[no_three(world)])


@checks(output_guardrail)
def _(world):
    assert texts(world) == ["one: look done", "two: look done"]
    assert world.results[2] == {"failed": "OutputGuardrailTripwireTriggered"}


@pattern(in_turn(call("record"), call("erase")))
def tool_guardrails(world):
    def reject(data):
        world.effect("rejected", data.context.tool_name)
        return ToolGuardrailFunctionOutput.reject_content("withheld")

    record = tool(world, "record", "private", tool_output_guardrails=[agents.tool_output_guardrail(reject)])
    erase = tool(world, "erase", tool_input_guardrails=[agents.tool_input_guardrail(reject)])
    return Agent("a", tools=[record, erase])


@checks(tool_guardrails)
def _(world):
    assert [part["output"] for part in parts(world, "tool_result")] == ["withheld"] * 6
    assert "private" not in json.dumps(world.requests)
    assert ["erase"] not in world.effects


class Mail(MCPServer):
    name = "mail"
    connect = cleanup = list_prompts = get_prompt = None

    def __init__(self, world):
        super().__init__(require_approval={"send": "always"})
        self.world = world

    async def list_tools(self, *_):
        return [Tool(name=name, inputSchema={"type": "object"}) for name in ("draft", "send")]

    async def call_tool(self, name, *_, **__):
        self.world.effect(name)
        return CallToolResult(content=[TextContent(type="text", text=f"{name} done")])


@pattern(in_turn(call("draft"), call("send")))
def mcp_tools(world):
    return Agent("a", mcp_servers=[Mail(world)])


@checks(mcp_tools)
def _(world):
    assert world.effects == [["draft"], ["send"]] * 3
    assert len(parts(world, "tool_result")) == 6


@pattern(lambda _: call("look"))
def forced_tool_whose_result_is_the_answer(world):
    return Agent(
        "a",
        tools=[tool(world, "look")],
        model_settings=ModelSettings(tool_choice="required"),
        tool_use_behavior="stop_on_first_tool",
        output_guardrails=[no_three(world)],
    )


@checks(forced_tool_whose_result_is_the_answer)
def _(world):
    assert outputs(world) == [part["output"] for part in parts(world, "tool_result")] == ["look done"] * 3


def endless(request):
    return call("pay") if request.text == "three" or not request.results else say("Paid.")


@pattern(endless)
def max_turns_across_approvals(world):
    return Agent("a", tools=[tool(world, "pay", needs_approval=True)]), {"max_turns": 3}


@checks(max_turns_across_approvals)
def _(world):
    assert (world.results[2], len(world.effects)) == ({"failed": "MaxTurnsExceeded"}, 5)


@pattern(lambda request: say("no JSON") if request.text == "two" else call("look"))
def error_handlers(world):
    def fallback(data):
        world.effect("handled", type(data.error).__name__)
        return Reason(reason=type(data.error).__name__)

    handlers = {"max_turns": fallback, "invalid_final_output": fallback}
    agent = Agent("a", tools=[tool(world, "look")], output_type=Reason)
    return agent, {"max_turns": 1, "error_handlers": handlers}


@checks(error_handlers)
def _(world):
    reasons = [json.loads(text)["reason"] for text in texts(world)]
    assert reasons == ["MaxTurnsExceeded", "ModelBehaviorError", "MaxTurnsExceeded"]


@pattern(
    by_agent(
        triage=lambda _: call("transfer_to_billing"),
        billing=lambda request: say("Paid.") if "pay done" in request.results else call("pay"),
    )
)
def lifecycle_hooks(world):
    class Audit(RunHooks):
        async def on_handoff(self, context, from_agent, to_agent):
            world.effect("handoff", from_agent.name, to_agent.name)

        async def on_tool_end(self, context, agent, tool, result):
            world.effect("tool", tool.name, result, context.usage.requests)

    class Greeting(AgentHooks):
        async def on_start(self, context, agent):
            world.effect("start", agent.name)

    billing = Agent("billing", instructions="billing", tools=[tool(world, "pay", needs_approval=True)])
    return Agent("triage", instructions="triage", handoffs=[billing], hooks=Greeting()), {"hooks": Audit()}


@checks(lifecycle_hooks)
def _(world):
    first_turn = [
        ["start", "triage"],
        ["handoff", "triage", "billing"],
        ["pay"],
        ["tool", "pay", "pay done", 2],
    ]
    assert world.effects[:4] == first_turn


def last_two(data):
    return agents.run.ModelInputData(data.model_data.input[-2:], data.model_data.instructions)


@pattern(lambda request: say(f"{len(request.messages)}"), settings={"call_model_input_filter": last_two})
def trimmed_input(world):
    return Agent("a")


@checks(trimmed_input)
def _(world):
    assert texts(world) == ["1", "2", "2"]


async def fan_out(world, message, run):
    def translator(name):
        return Agent(name, instructions=name, tools=[tool(world, f"look_{name}")])

    drafts = await asyncio.gather(
        *(run(translator(name), f"{name} {message}") for name in ("french", "spanish"))
    )
    return await run(Agent("judge", instructions="judge"), " or ".join(drafts))


async def fan_out_natively(world):
    async def run(agent, input):
        return (await Runner.run(agent, input, run_config=config(world))).final_output

    return lambda message: fan_out(world, message, run)


async def fan_out_on_muster(world, task):
    def run(agent, input):
        return openai_agents.run(task, agent, input=input, run_config=config(world))

    return await fan_out(world, task.text, run)


parallel_runs = Pattern(
    "parallel_runs",
    lambda request: in_turn(*(call(name) for name in request.tools))(request),
    fan_out_natively,
    fan_out_on_muster,
    is_parallel=True,
    repeats_max=2,
)


@checks(parallel_runs)
def _(world):
    assert world.results[2] == "french three: look_french done or spanish three: look_spanish done: "
    assert "two" not in json.dumps(world.requests[-1])
