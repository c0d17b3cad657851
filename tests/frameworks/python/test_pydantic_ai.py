"""Agents in pydantic-ai's documented patterns do the same natively, on Muster, and on Muster with a crash."""

import asyncio
from dataclasses import dataclass, replace
from typing import ClassVar

import pydantic_ai_tool_patterns
import pytest
from comparison import IS_FULL_SIZE, Pattern
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    ModelResponse,
    ModelRetry,
    NativeOutput,
    PromptedOutput,
    RunContext,
    RunUsage,
    TextOutput,
    TextPart,
    Tool,
    ToolReturn,
    UsageLimits,
)
from pydantic_ai.agent import WrapperAgent
from pydantic_ai.capabilities import (
    AbstractCapability,
    CapabilityState,
    Hooks,
    ModelFallback,
    ProcessHistory,
)
from pydantic_ai.exceptions import SkipModelRequest, SkipToolExecution
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai_patterns import (
    PNG,
    PNG_URL,
    approved,
    last_request,
    model,
    pattern,
    replies,
    shown,
    texts,
    together,
    tool,
)
from scripted_model import Reply, call, say

BUSY = Reply("busy", status=503)


class City(BaseModel):
    name: str
    people: int


OSLO = {"name": "Oslo", "people": 7}


# Output


@pattern(
    replies(call("final_result", name="Oslo", people="many"), call("final_result", **OSLO)),
    lambda world: world.results == [OSLO] * 3 and shown(world) == [] and "many" in last_request(world),
)
async def output_tool(world, runner):
    return await runner.answer(Agent(model(world), output_type=City))


@pattern(
    replies(say("{}"), say(OSLO)),
    lambda world: "response_format" in world.requests[0] and texts(world)[0] == say(OSLO).text,
)
async def native_output(world, runner):
    return await runner.answer(Agent(model(world), output_type=NativeOutput(City)))


@pattern(
    replies(say("Oslo?"), say(OSLO)), lambda world: world.results[2] == OSLO and "?" not in texts(world)[2]
)
async def prompted_output(world, runner):
    return await runner.answer(Agent(model(world), output_type=PromptedOutput(City)))


@pattern(
    replies(say("no"), say("a b")), lambda world: world.results[0] == ["a", "b"] and len(world.effects) == 6
)
async def text_function(world, runner):
    def split(text: str) -> list[str]:
        world.effect("split", text)
        if " " not in text:
            raise ModelRetry("Two words.")
        return text.split()

    return await runner.answer(Agent(model(world), output_type=TextOutput(split)))


@pattern(
    replies(*(call("final_result", people=people) for people in ("", "many", "7"))),
    lambda world: world.results[0] == OSLO and len(world.effects) == 9,
)
async def output_function(world, runner):
    def register(people: str) -> City:
        world.effect("register", people)
        if not people:
            raise ModelRetry("How many?")
        return City(name="Oslo", people=people)

    return await runner.answer(Agent(model(world), output_type=register, retries=2))


@pattern(
    replies(say("DELETE"), say("SELECT")),
    lambda world: texts(world) == ["SELECT 1"] * 3 and last_request(world).count("Only SELECT.") == 3,
)
async def validator(world, runner):
    agent = Agent(model(world))

    @agent.output_validator
    def only_reads(output: str):
        world.effect("explain", output)
        if output != "SELECT":
            raise ModelRetry("Only SELECT.")
        return f"{output} 1"

    return await runner.answer(WrapperAgent(agent))


# Prompts and messages


@pattern(
    replies(),
    lambda world: all(
        it in last_request(world) for it in ("Be kind.", "First one", "Now three", "Answer three")
    ),
)
async def dynamic_prompts(world, runner):
    agent = Agent(model(world), system_prompt="Be kind.", model_settings={"temperature": 0.5})
    agent.system_prompt(lambda ctx: f"First {ctx.prompt}")

    @agent.system_prompt(dynamic=True)
    def now(ctx):
        return f"Now {ctx.prompt}"

    return await runner.answer(agent, instructions=lambda ctx: f"Answer {ctx.prompt}")


@pattern(
    replies(say("<think>Let me see.</think>Yes, and here is a longer answer than the thought.")),
    lambda world: world.outcomes[0].parts[0]["type"] == "reasoning" and "Let me see." in last_request(world),
)
async def thinking(world, runner):
    return await runner.answer(Agent(model(world)))


@pattern(
    replies(summary=[say("They counted.")]),
    lambda world: (
        texts(world) == ["one:", "two:", "three:"]
        and "They counted." in last_request(world)
        and "'two'" not in last_request(world)
    ),
)
async def history_processor(world, runner):
    async def summarise(messages):
        if len(messages) < 3:
            return messages
        summary = await runner.ask(Agent(model(world, "summary")), "go", message_history=messages[:-1])
        return [replace(messages[0], parts=[replace(messages[-1].parts[0], content=summary)]), *messages[-2:]]

    return await runner.answer(Agent(model(world), capabilities=[ProcessHistory(summarise)]))


@pattern(
    replies(call("screenshot"), call("click")),
    lambda world: last_request(world).count(PNG_URL) == 7 and PNG_URL[40:90] not in str(world.outcomes),
    turns=(
        {
            "parts": [
                {"type": "text", "text": "one"},
                {"type": "file", "url": PNG_URL, "media_type": "image/png"},
            ]
        },
        "two",
        "three",
    ),
)
async def images(world, runner):
    image = BinaryContent(PNG, media_type="image/png")
    clicked = ToolReturn("clicked", content=["After:", image], metadata={"x": 1})
    return await runner.answer(
        Agent(model(world), tools=[tool(world, "screenshot", image), tool(world, "click", clicked)])
    )


# Several agents


@pattern(
    replies(together(call("joke", n=1), call("joke", n=2)), call("pay"), inner=[say("Ha.")]),
    lambda world: world.results[0] == [5, 3, 75] and "Ha." in texts(world)[0],
    is_parallel=True,
    repeats_max=2,
)
async def delegation(world, runner):
    async def joke(ctx: RunContext, n: int):
        return (await Agent(model(world, "inner"), instructions=str(n)).run("go", usage=ctx.usage)).output

    usage = RunUsage()
    await runner.answer(Agent(model(world), tools=[joke, approved(world)]), usage=usage)
    return [usage.requests, usage.tool_calls, usage.total_tokens]


@pattern(
    replies(call("billing"), call("pay", n=999), inner=[call("look"), call("pay", n=5)]),
    lambda world: world.results[0] == [6, 3] and texts(world)[0].count("go: look 0 done pay 5 done") == 1,
)
async def delegate_with_approval(world, runner):
    async def billing(ctx: RunContext):
        inner = Agent(model(world, "inner"), tools=[tool(world, "look"), approved(world)])
        return await runner.ask(inner, "go", usage=ctx.usage)

    usage = RunUsage()
    await runner.answer(Agent(model(world), tools=[billing, approved(world)]), usage=usage)
    return [usage.requests, usage.tool_calls]


@pattern(
    replies(call("final_result"), inner=[call("pay")]),
    lambda world: world.results[2] == "go: pay 0 done" and "'one'" in last_request(world),
)
async def hand_off_by_output_function(world, runner):
    async def hand_off(ctx: RunContext) -> str:
        inner = Agent(model(world, "inner"), tools=[approved(world)])
        return await runner.ask(inner, "go", message_history=ctx.messages[:-1])

    return await runner.answer(Agent(model(world), output_type=hand_off))


@pattern(
    replies(call("pay"), router=[call("final_result", **OSLO)]),
    lambda world: "Route." not in last_request(world) and last_request(world).count("pay 0 done") == 5,
)
async def programmatic_hand_off(world, runner):
    city = await runner.answer(
        Agent(model(world, "router"), name="router", system_prompt="Route.", output_type=City)
    )
    return await runner.answer(
        Agent(model(world), name="desk", instructions=city.name, tools=[approved(world)])
    )


@pattern(
    replies(call("look", n=1), call("look", n=2), right=[call("pay", n=999), call("pay")]),
    lambda world: (
        world.results[0] == ["go: look 1 done look 2 done", "go: The tool call was denied. pay 0 done"]
    ),
    turns=("one",),
    is_parallel=True,
    repeats_max=2,
)
async def fan_out(world, runner):
    tools = [tool(world, "look"), approved(world)]
    agents = [Agent(model(world, name), name=name, tools=tools) for name in ("left", "right")]
    return await asyncio.gather(*(runner.ask(agent, "go") for agent in agents))


# Models and limits


@pattern(
    replies(BUSY, BUSY, spare=[call("pay")]),
    lambda world: world.results[2] == "three: pay 0 done",
    repeats_max=2,
)
async def fallback_model(world, runner):
    return await runner.answer(
        Agent(FallbackModel(model(world), model(world, "spare")), tools=[approved(world)])
    )


@pattern(
    replies(say("Dunno."), spare=[say("Yes.")]), lambda world: texts(world) == ["Yes."] * 3, repeats_max=2
)
async def fallback_on_response(world, runner):
    def is_useless(response: ModelResponse) -> bool:
        return response.text == "Dunno."

    return await runner.answer(
        Agent(FallbackModel(model(world), model(world, "spare"), fallback_on=is_useless))
    )


@pattern(
    replies(BUSY, BUSY, spare=[call("pay")]),
    lambda world: texts(world)[2] == "three: pay 0 done" and len(world.requests) == 12,
    repeats_max=2,
)
async def fallback_capability(world, runner):
    fallback = ModelFallback(model(world, "spare"))
    return await runner.answer(Agent(model(world), tools=[approved(world)], capabilities=[fallback]))


@pattern(replies(call("pay")), lambda world: texts(world)[0] == "one: pay 0 done")
async def model_without_streams(world, runner):
    async def respond(messages, info):
        return await model(world).request(messages, info.model_settings, info.model_request_parameters)

    return await runner.answer(Agent(FunctionModel(respond), tools=[approved(world)]))


def fails_at_last(world):
    return world.results[2] == {"failed": "UsageLimitExceeded"} and len(world.outcomes) == 2


@pattern(replies(call("look"), call("pay"), call("look")), fails_at_last)
async def tool_call_limit(world, runner):
    limits = UsageLimits(tool_calls_limit=2 if runner.message == "three" else 3)
    return await runner.answer(
        Agent(model(world), tools=[tool(world, "look"), approved(world)]), usage_limits=limits
    )


@pattern(replies(call("pay"), call("pay")), fails_at_last)
async def token_limit(world, runner):
    limits = UsageLimits(total_tokens_limit=20 if runner.message == "three" else 45)
    return await runner.answer(Agent(model(world), tools=[approved(world)]), usage_limits=limits)


# Capabilities and hooks


@pattern(
    replies(call("look"), call("fail"), call("pay"), say("The secret is 7.")),
    lambda world: (
        "secret" not in str(world.outcomes) and texts(world) == ["The *** is 7.", "Refused.", "The *** is 7."]
    ),
)
async def guardrails(world, runner):
    def refuse(ctx, request):
        if ctx.prompt == "two":
            raise SkipModelRequest(ModelResponse([TextPart("Refused.")]))
        return request

    def redact(ctx, *, request_context, response):
        return (
            replace(response, parts=[TextPart(response.text.replace("secret", "***"))])
            if response.text
            else response
        )

    def fail():
        raise KeyError("gone")

    hooks = Hooks(
        before_model_request=refuse,
        after_model_request=redact,
        after_tool_execute=lambda ctx, *, result, **_: result.replace("secret", "***"),
        tool_execute_error=lambda ctx, *, error, **_: f"{type(error).__name__} {error}",
    )
    tools = [tool(world, "look", "a secret"), fail, approved(world)]
    return await runner.answer(Agent(model(world), tools=tools, capabilities=[hooks]))


@dataclass
class Counts:
    calls: int = 0
    spent: int = 0


class Budget(AbstractCapability):
    counts: ClassVar = CapabilityState(Counts, tool_access="copy")

    async def before_tool_execute(self, ctx, *, call, tool_def, args):
        self.counts(ctx).calls += 1
        if self.counts(ctx).calls > 3:
            raise SkipToolExecution(f"Spent {self.counts(ctx).spent}.")
        return args


@pattern(
    replies(call("spend", n=2), call("spend", n=9), call("spend", n=1)),
    lambda world: shown(world) == [("spend", 2), ("spend", 11), ("spend", "Spent 11.")],
)
async def capability_with_state(world, runner):
    budget = Budget()

    def spend(ctx: RunContext, n: int):
        if n > 5 and not ctx.tool_call_approved:
            raise ApprovalRequired
        world.effect("spend", n)
        budget.counts(ctx).spent += n
        return budget.counts(ctx).spent

    return await runner.answer(Agent(model(world), tools=[spend], capabilities=[budget]))


@pattern(
    replies(call("look"), call("pay")),
    lambda world: (
        world.results[0].count("function_tool_result") == 2
        and texts(world)[0] == "one: look 0 done pay 0 done"
    ),
)
async def event_stream_handler(world, runner):
    kinds = []

    async def handle(ctx, events):
        kinds.extend([event.event_kind async for event in events if event.event_kind != "part_delta"])

    await runner.answer(
        Agent(model(world), tools=[tool(world, "look"), approved(world)]), event_stream_handler=handle
    )
    return kinds


@pattern(
    replies(call("plan"), call("look"), call("pay"), say("Done.")),
    lambda world: shown(world) == [("look", "[Not shown]"), ("pay", "[Not shown]")],
)
async def hidden_tools(world, runner):
    tools = [
        Tool(tool(world, "plan"), ui_visibility="private"),
        Tool(tool(world, "look"), ui_visibility="redacted"),
        Tool(tool(world, "pay"), ui_visibility="private", requires_approval=True),
    ]
    return await runner.answer(Agent(model(world), tools=tools))


# The others run only at full size.
ALWAYS = ("validator", "images", "toolsets", "delegation", "fan_out", "guardrails")
PATTERNS = {
    name: it for name, it in (globals() | vars(pydantic_ai_tool_patterns)).items() if isinstance(it, Pattern)
}


@pytest.mark.parametrize("name", PATTERNS if IS_FULL_SIZE else ALWAYS)
def test_pattern(comparison, name):
    comparison.compare(PATTERNS[name])
