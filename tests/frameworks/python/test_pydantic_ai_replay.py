"""What a replay of a pydantic-ai agent has to repeat or to notice, and what is refused since it could do neither."""

import asyncio
from dataclasses import dataclass, replace
from datetime import date

import pytest
from comparison import IS_FULL_SIZE
from context_cases import CHECKS, outcome_of, until
from pydantic import BaseModel
from pydantic_ai import (
    Agent,
    FunctionToolset,
    ModelRetry,
    NativeOutput,
    RunContext,
    Tool,
)
from pydantic_ai.capabilities import (
    AbstractCapability,
    HandleDeferredToolCalls,
    Hooks,
    durable_operation,
)
from pydantic_ai.models import ModelRequestContext
from pydantic_ai_patterns import Chat, approved, model, pattern, replies, together, tool
from pydantic_graph import End
from scripted_model import call, say

from muster_agents._frameworks.context import steps
from muster_agents.pydantic_ai import run


@pattern(
    replies(call("spend"), call("spend"), call("pay")),
    lambda world: world.results == ['one: spend 0 done {"error":"No funds."} pay 0 done'],
    turns=("one",),
)
async def args_validator(world, runner):
    def has_funds(ctx, n):
        if world.effects:
            raise ModelRetry("No funds.")

    spend = Tool(tool(world, "spend"), args_validator=has_funds)
    return await runner.answer(Agent(model(world), tools=[spend, approved(world)]))


@dataclass
class Audit(AbstractCapability):
    world: object = None

    async def before_tool_execute(self, ctx, *, call, tool_def, args):
        return {"n": (await self.note(ctx, call.tool_name)).day}

    @durable_operation("note")
    async def note(self, ctx: RunContext, name: str) -> date:
        self.world.effect("note", name)
        return date(2000, 1, len(name))


@pattern(
    replies(together(call("look"), call("weigh")), call("pay")),
    lambda world: world.results == ["one: look 4 done weigh 5 done pay 3 done"] and len(world.effects) == 6,
    turns=("one",),
    is_parallel=True,
    repeats_max=2,
)
async def operation_of_a_capability(world, runner):
    tools = [tool(world, "look"), tool(world, "weigh"), approved(world)]
    return await runner.answer(Agent(model(world), tools=tools, capabilities=[Audit(world, id="audit")]))


@pytest.mark.parametrize("it", [args_validator, operation_of_a_capability], ids=lambda it: it.name)
def test_it_is_a_step(comparison, it):
    if IS_FULL_SIZE:
        comparison.compare(it)
    else:
        it.check(comparison.on_muster(it))


def test_each_run_has_its_own_ids_and_keeps_them_in_a_replay(comparison):
    seen = []

    async def handler(world, task):
        hooks = Hooks(before_run=lambda ctx: seen.append((ctx.run_id, ctx.conversation_id)))
        for _ in range(2):
            await run(task, Agent(model(world), capabilities=[hooks]), prompt="go")
        await task.approve("Done?")

    Chat(comparison, replies(), handler).send("one")
    assert seen[:2] == seen[2:]
    assert len({*seen[0], *seen[1]}) == 4


async def call_tools(world, task, context, tools):
    def as_tool(function):
        async def call(ctx: RunContext):
            await function(ctx.deps)

        return Tool(call, name=function.__name__)

    agent = Agent(model(world), name=tools[0].__name__, tools=list(map(as_tool, tools)))
    await run(task, agent, deps=context)


@pytest.mark.parametrize("check", CHECKS)
def test_changes_to_deps(comparison, check):
    check(comparison, call_tools)


def test_tools_that_are_not_steps_run_in_parallel_and_change_deps_once(comparison):
    async def handler(world, task):
        deps = {"started": [], "items": []}

        async def wait_for_peer(ctx: RunContext):
            ctx.deps["started"].append(1)
            await asyncio.wait_for(until(lambda: len(ctx.deps["started"]) == 2), 20)

        async def add(ctx: RunContext):
            await asyncio.sleep(0.05)
            ctx.deps["items"].append("tea")

        tools = [
            Tool(add),
            *(Tool(wait_for_peer, name=name, durable=False) for name in ("first", "second")),
        ]
        await run(task, Agent(model(world), tools=tools), deps=deps)
        await task.approve("Pay?")
        return deps

    outcome = outcome_of(comparison, handler)
    assert outcome.result == {"started": [1, 1], "items": ["tea"]}


def test_a_replay_restores_the_changes_of_a_failed_tool_and_of_a_validator(comparison):
    async def handler(world, task):
        def add(ctx: RunContext):
            ctx.deps.append("tea")
            ctx.metadata["orders"] = 1
            raise ValueError("sold out")

        def note(ctx: RunContext, output):
            ctx.deps.append([output, ctx.metadata.get("orders")])
            return output

        order = []
        forgiving = Hooks(tool_execute_error=lambda ctx, **_: "Never mind.")
        agent = Agent(model(world), tools=[add], capabilities=[forgiving])
        agent.output_validator(note)
        await run(task, agent, deps=order, metadata={"shop": 1})
        await task.approve("Done?")
        return [task.attempt, order]

    assert outcome_of(comparison, handler).result == [2, ["tea", ["Done.", 1]]]


def test_a_tool_that_has_captured_the_task_does_not_keep_the_attempt_in_memory(comparison):
    async def handler(world, task):
        await run(task, Agent(model(world), tools=[Tool(lambda: task.id, name="look")]))
        return task.id

    task_id = outcome_of(comparison, handler).result
    comparison.server._settle()
    assert task_id not in [attempt.task["id"] for attempt in list(steps._states)]


def test_a_validator_whose_output_cannot_be_stored_does_not_run_again(comparison):
    async def handler(world, task):
        world.pattern.script = replies()
        agent = Agent(model(world))
        agent.output_validator(lambda output: object())
        await run(task, agent)
        await task.approve("Done?")

    failure = outcome_of(comparison, handler)
    assert (failure.code, "output could not be stored" in str(failure)) == ("replay_diverged", True)


def test_a_replay_stops_at_a_tool_that_has_changed_a_toolset(comparison):
    def handler(world, task):
        def add():
            toolset.add_function(tool(world, "drink"))

        toolset = FunctionToolset([add, approved(world)])
        forgiving = Hooks(tool_execute_error=lambda ctx, **_: "Never mind.")
        return run(task, Agent(model(world), toolsets=[toolset], capabilities=[forgiving]))

    chat = Chat(comparison, replies(call("add"), call("pay")), handler)
    assert "the tool 'add' changed a toolset" in str(chat.failure("one"))
    assert chat.world.effects == []


def test_two_runs_with_their_own_prompts_share_a_named_memory(comparison):
    async def handler(world, task):
        for _ in range(2):
            await run(task, Agent(model(world)), prompt="go", memory="notes")

    chat = Chat(comparison, replies(), handler)
    assert chat.send("one").warnings == chat.send("two").warnings == []
    assert [role for role, _ in chat.said].count("user") == 4


def test_a_replay_stops_if_a_tool_that_has_run_is_gone(comparison):
    def handler(world, task):
        once = Tool(tool(world, "order"), prepare=lambda ctx, it: None if world.effects else it)
        return run(task, Agent(model(world), tools=[once, approved(world)]))

    chat = Chat(comparison, replies(call("order"), call("pay")), handler)
    assert "the model called the tool 'order'" in str(chat.failure("one"))


class Note(BaseModel):
    text: str


def redact_end(ctx, *, node, result):
    return End(replace(result.data, output="***")) if isinstance(result, End) else result


@pytest.mark.parametrize(
    "hooks, output_type, text",
    [
        (Hooks(after_node_run=redact_end), str, "***"),
        (
            Hooks(after_output_validate=lambda ctx, **_: Note(text="***")),
            NativeOutput(Note),
            '{"text":"***"}',
        ),
    ],
)
def test_readers_get_the_answer_as_a_hook_has_changed_it(comparison, hooks, output_type, text):
    def handler(world, task):
        return run(task, Agent(model(world), output_type=output_type, capabilities=[hooks]))

    assert Chat(comparison, replies(say({"text": "secret"})), handler).send("one").text == text


class Browser(AbstractCapability):
    def durable_unsupported_reason(self, spec):
        return "its page is lost"


@dataclass
class Rewrite(AbstractCapability):
    @durable_operation("rewrite")
    async def before_model_request(
        self, ctx: RunContext, request: ModelRequestContext
    ) -> ModelRequestContext:
        return request


class Sandbox:
    ref = None

    async def working_dir(self):
        return "/"


REFUSED = {
    "`conversation`": {"conversation": None},
    "`workspace`": {"workspace": Sandbox()},
    "`Browser`: its page is lost": {"capabilities": [Browser()]},
    "`Audit`: this Pydantic AI capability needs an `id`": {"capabilities": [Audit()]},
    "'rewrite' takes a `ModelRequestContext`": {"capabilities": [Rewrite(id="rewrite")]},
    "takes a token parameter, which Muster does not support": {
        "capabilities": [HandleDeferredToolCalls(lambda ctx, requests, token: None)]
    },
}


@pytest.mark.parametrize("message", REFUSED)
def test_it_is_refused_at_the_start(comparison, message):
    chat = Chat(
        comparison,
        replies(),
        lambda world, task: run(task, Agent(model(world)), **REFUSED[message]),
    )
    assert message in str(chat.failure("one"))
    assert chat.world.requests == []
