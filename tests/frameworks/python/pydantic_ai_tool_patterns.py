"""The patterns of pydantic-ai that are about tools and toolsets."""

import asyncio

from pydantic import BaseModel, Field
from pydantic_ai import (
    AbstractToolset,
    Agent,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    DeferredToolResults,
    ExternalToolset,
    FunctionToolset,
    ModelRetry,
    RunContext,
    Tool,
    ToolDefinition,
    ToolsetTool,
)
from pydantic_ai.capabilities import (
    Capability,
    HandleDeferredToolCalls,
)
from pydantic_ai.exceptions import ToolFailed
from pydantic_ai_patterns import (
    PNG,
    approved,
    last_request,
    model,
    pattern,
    replies,
    shown,
    together,
    tool,
)
from pydantic_core import SchemaValidator, core_schema
from scripted_model import call, say


class Order(BaseModel):
    zip_code: str = Field(serialization_alias="zipCode")
    amount: float


@pattern(
    replies(call("order"), call("pay", n=5), call("pay", n=999)),
    lambda world: (
        shown(world) == [("order", {"zipCode": "7", "amount": 2}), ("pay", "pay 5 done"), ("pay", True)]
    ),
)
async def approvals(world, runner):
    order = tool(world, "order", Order(zip_code="7", amount=2))
    return await runner.answer(Agent(model(world), tools=[order, approved(world)]))


@pattern(
    replies(call("flaky", n="x"), call("flaky"), call("unknown"), call("flaky"), call("broken"), call("pay")),
    lambda world: (
        [result for _, result in shown(world)[3:]] == ["fine", "Gone.", "pay 0 done"]
        and "int_parsing" in shown(world)[0][1]
    ),
)
async def tool_retries(world, runner):
    def flaky(ctx: RunContext, n: int = 0):
        world.effect("flaky", ctx.retry)
        if ctx.retry < 2:
            raise ModelRetry("Again.")
        return "fine"

    def broken():
        raise ToolFailed("Gone.")

    return await runner.answer(Agent(model(world), tools=[flaky, broken, approved(world)], retries=2))


@pattern(
    replies(together(call("meet", n=0), call("meet", n=1), call("pay"))),
    lambda world: len(world.effects) == 9,
    is_parallel=True,
    repeats_max=2,
)
async def parallel_tools(world, runner):
    second_has_run = world.__dict__.setdefault(runner.message, asyncio.Event())

    async def meet(n: int):
        # The first call ends last.
        await (asyncio.sleep(0, second_has_run.set()) if n else second_has_run.wait())
        world.effect("meet", n)
        return n

    return await runner.answer(Agent(model(world), tools=[meet, approved(world)]))


@pattern(
    replies(together(*(call("write", n=n) for n in range(3)))),
    lambda world: [n for _, n in world.effects] == [0, 1, 2] * 3,
)
async def sequential_tools(world, runner):
    return await runner.answer(Agent(model(world), tools=[Tool(tool(world, "write"), sequential=True)]))


@pattern(
    replies(call("shop_look"), call("shop_pay", n=5), call("shop_pay", n=999), call("extra")),
    lambda world: (
        [it for _, it in shown(world)] == ["look 0 done", "pay 5 done", True, "extra 0 done"]
        and "shop_erase" not in str(world.requests)
    ),
)
async def toolsets(world, runner):
    shop = FunctionToolset([tool(world, name) for name in ("look", "pay", "erase")])
    shop = shop.filtered(lambda _, it: it.name != "erase").approval_required(
        lambda _, it, __: it.name == "pay"
    )
    agent = Agent(model(world))
    agent.toolset(lambda ctx: FunctionToolset([tool(world, "extra")] if ctx.run_step > 2 else []))
    return await runner.answer(agent, toolsets=[shop.prefixed("shop")])


class Server(AbstractToolset):
    """Lists and calls tools over a connection, as `MCPToolset` does."""

    id = None

    def __init__(self, world):
        self.world = world
        self.is_connected = False

    async def __aenter__(self):
        self.is_connected = True
        return self

    async def get_tools(self, ctx):
        anything = SchemaValidator(core_schema.any_schema())
        return {
            "send": ToolsetTool(
                toolset=self, tool_def=ToolDefinition(name="send"), max_retries=1, args_validator=anything
            )
        }

    async def call_tool(self, name, tool_args, ctx, tool):
        self.world.effect(name, self.is_connected)
        return ["sent", BinaryContent(PNG, media_type="image/png")]


@pattern(replies(call("send"), call("pay")), lambda world: world.effects == [["send", True], ["pay", 0]] * 3)
async def server_tools(world, runner):
    return await runner.answer(Agent(model(world), toolsets=[Server(world)], tools=[approved(world)]))


@pattern(replies(call("slow")), lambda world: shown(world) == [("slow", "later")])
async def deferred_in_the_turn(world, runner):
    def slow():
        world.effect("start")
        raise CallDeferred({"job": "later"})

    def handle(ctx, requests):
        return DeferredToolResults(calls={id: it["job"] for id, it in requests.metadata.items()})

    return await runner.answer(
        Agent(model(world), tools=[slow], capabilities=[HandleDeferredToolCalls(handle)])
    )


@pattern(
    replies(
        lambda request, prompt, _: call("locate") if prompt == "one" else say(str(len(request.messages)))
    ),
    lambda world: world.results[0] == ["locate"] and "Oslo" in last_request(world),
)
async def external_tool(world, runner):
    toolset = ExternalToolset([ToolDefinition(name="locate")])
    agent = Agent(model(world), toolsets=[toolset], output_type=[str, DeferredToolRequests])
    results = DeferredToolResults(calls={world.call: "Oslo"}) if runner.message == "two" else None
    output = await runner.answer(agent, deferred_tool_results=results)
    if isinstance(output, str):
        return output
    world.call = output.calls[0].tool_call_id
    return [it.tool_name for it in output.calls]


@pattern(replies(call("note", n=4), call("pay")), lambda world: world.results == [[4]] * 3)
async def changed_deps(world, runner):
    async def note(ctx: RunContext, n: int):
        ctx.deps.append(n)

    notes = []
    await runner.answer(Agent(model(world), tools=[Tool(note, durable=False), approved(world)]), deps=notes)
    return notes


@pattern(
    replies(call("load_capability", id="bank"), call("remind"), call("pay")),
    lambda world: last_request(world).count("Hurry.") == 3 and world.effects == [["pay", 0]] * 3,
)
async def loaded_and_enqueued(world, runner):
    def remind(ctx: RunContext):
        ctx.enqueue("Hurry.")

    bank = Capability(id="bank", description="Pays.", tools=[approved(world)], defer_loading=True)
    return await runner.answer(Agent(model(world), tools=[remind], capabilities=[bank]))
