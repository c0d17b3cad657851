"""An agent of pydantic-ai counts its requests, and stops when a budget is spent."""

import asyncio
import pickle
from contextlib import suppress

import pytest
from budget_cases import (
    BUDGET_CHECKS,
    check_renamed_memory,
    check_report_before_a_replay,
    check_uncounted_agent,
    look,
    send,
)
from comparison import Pattern, cost, usage_of
from interrupted_answers import check_interrupted_answers
from pydantic_ai import (
    Agent,
    CompactionPart,
    ModelRequest,
    ModelResponse,
    RequestUsage,
    RunContext,
    TextPart,
    Tool,
)
from pydantic_ai.capabilities import NativeCompaction, ProcessHistory
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai.models.test import TestModel as FixedModel
from pydantic_ai.models.wrapper import WrapperModel
from pydantic_ai_patterns import approved, model, replies
from scripted_model import Reply, call

from muster_agents import Fatal, TaskFailed, Worker
from muster_agents.pydantic_ai import run
from muster_agents.pydantic_ai._compaction import _CompactingModel


def test_each_request_of_agent_and_delegates_counts_once_over_approvals_and_budgets(comparison):
    async def handler(world, task):
        async def with_steps(ctx: RunContext):
            clerk = Agent(model(world, "clerk"), tools=[approved(world)])
            return await run(task, clerk, prompt="go", usage=ctx.usage)

        async def plainly(ctx: RunContext):
            return (await Agent(model(world, "plain")).run("go", usage=ctx.usage)).output

        return await run(task, Agent(model(world), tools=[with_steps, plainly]), cost=cost)

    script = replies(call("with_steps"), call("plainly"), clerk=[call("pay")], plain=[])
    world = comparison.with_budget(Pattern("", script, None, handler), tokens=45)
    assert world.asked == [("approval", 2), ("budget", 4)]
    assert (len(world.requests), len(world.effects), world.usage) == (6, 1, usage_of(6, "0.07"))
    assert world.outcomes[0].warnings == []


def test_a_delegate_or_an_amount_that_is_not_counted_causes_a_warning(comparison):
    async def handler(world, task):
        async def plainly():
            await task.use(cost=None)
            return (await Agent(model(world, "plain")).run("go")).output

        return await run(task, Agent(model(world), tools=[plainly]))

    world = comparison.with_budget(Pattern("", replies(call("plainly"), plain=[]), None, handler), requests=9)
    amount, delegate = world.outcomes[0].task.get()["warnings"]
    assert (amount["code"], delegate["code"]) == ("usage_missing", "usage_missing")
    assert "'cost'" in amount["message"]
    assert "'an agent'" in delegate["message"]


def test_a_tool_that_reports_its_delegate_s_usage_causes_no_warning(comparison):
    async def handler(world, task):
        async def plainly():
            result = await Agent(model(world, "plain")).run("go")
            await task.use(tokens=15, cached_tokens=None)
            return result.output

        return await run(task, Agent(model(world), tools=[plainly]))

    world = comparison.with_budget(Pattern("", replies(call("plainly"), plain=[]), None, handler), tokens=99)
    assert world.outcomes[0].warnings == []


def test_a_replay_continues_the_timeout(comparison):
    async def handler(world, task):
        async def work():
            await asyncio.sleep(0.6)

        async def pay():
            world.effect("pay")

        # The first attempt has ample time, so that a busy machine does not matter.
        timeout = 600 if task.attempt == 1 else {"one": 0.5, "two": 60}[task.text]
        tools = [work, Tool(pay, requires_approval=True)]
        return await run(task, Agent(model(world), tools=tools), timeout=timeout, memory=None)

    script = replies(call("work"), call("pay"))
    short = comparison.on_muster(Pattern("", script, None, handler, turns=("one",)))
    assert (short.results, short.effects) == ([{"failed": "RunTimedOut"}], [])
    assert comparison.on_muster(Pattern("", script, None, handler, turns=("two",))).effects == [["pay"]]


def test_a_shortened_history_causes_a_warning(comparison):
    worker = Worker()

    @worker.task("lists")
    async def lists(task):
        if task.text.startswith("fail"):
            raise Fatal("rejected")
        history = await task.history()
        assert pickle.loads(pickle.dumps(history)) == history
        await run(task, Agent(FixedModel()))

    comparison.server.serve(worker)
    for count, codes in ((10_000, ["history_shortened"]), (1, [])):
        with suppress(TaskFailed):
            comparison.server.run("lists", "fail" * count, conversation=f"lists-{count}")
        task = comparison.server.run("lists", "again", conversation=f"lists-{count}").task.get()
        assert [warning["code"] for warning in task.get("warnings", ())] == codes


def test_a_failed_request_before_a_fallback_counts(comparison):
    async def handler(world, task):
        agent = Agent(FallbackModel(model(world, "down"), model(world)))
        return await run(task, agent, cost=lambda name, _: {"main": 2}[name])

    script = replies(down=[Reply("down", status=500)])
    world = comparison.with_budget(Pattern("", script, None, handler), cost=9)
    assert world.usage == {**usage_of(1, 2), "requests": "2"}

    stopped = comparison.with_budget(Pattern("", script, None, handler), "fail", requests=1)
    assert (stopped.results, len(stopped.requests)) == ([{"failed": "budget_spent"}], 1)


def test_a_withheld_answer_is_written_although_its_check_spent_the_budget(comparison):
    async def handler(world, task):
        agent = Agent(model(world))

        @agent.output_validator
        async def check(text: str) -> str:
            await task.use(cost=1)
            return text.upper()

        return await run(task, agent)

    world = comparison.with_budget(Pattern("", lambda _: Reply("paid"), None, handler), "fail", cost=1)
    assert [outcome.text for outcome in world.outcomes] == ["PAID"]


def test_the_stated_tokens_of_an_interrupted_answer_count(comparison):
    check_interrupted_answers(comparison, lambda world, task: run(task, Agent(model(world))))


def run_agent(world, task, tool, name="a", **options):
    return run(task, Agent(model(world), name=name, tools=[tool]), **options)


@pytest.mark.parametrize("check", BUDGET_CHECKS)
def test_budgets_and_names(comparison, check):
    check(comparison, run_agent)


def test_a_run_with_its_own_prompt_reports_the_unused_memory(comparison):
    check_renamed_memory(comparison, run_agent, prompt="go")


@pytest.mark.parametrize("check", [check_uncounted_agent, check_report_before_a_replay])
def test_an_uncounted_delegate_fails_a_task_with_a_budget_unless_usage_is_reported(comparison, check):
    check(comparison, run_agent, lambda world: Agent(model(world)).run("go"))


def test_a_delegate_whose_model_reports_nothing_fails_a_task_with_a_budget(comparison):
    class Silent(FixedModel):
        async def request(self, *args):
            return ModelResponse([TextPart("Hi.")])

    async def look(ctx: RunContext):
        await Agent(Silent()).run("go", usage=ctx.usage)

    ending = send(comparison, lambda world, task: run_agent(world, task, look), "go", budget={"tokens": 1000})
    assert ending == ("usage_missing", 1, {"usage_missing"})


def test_a_hook_can_run_an_agent_only_in_steps(comparison):
    async def summarise():
        return (await Agent(FixedModel()).run("go")).output

    def handler(world, task):
        async def shorten(messages):
            if task.text == "directly":
                await summarise()
            elif task.text == "in a step":
                await task.step("summarise", summarise)
            else:
                await run(task, Agent(FixedModel()), prompt="go")
            return messages

        return run_agent(world, task, look, capabilities=[ProcessHistory(shorten)])

    missing = {"usage_missing"}
    assert send(comparison, handler, "directly") == ("Fatal", 0, set())
    assert send(comparison, handler, "in a step") == ("completed", 3, missing)
    assert send(comparison, handler, "in a step", budget={"tokens": 1000}) == ("usage_missing", 0, missing)
    assert send(comparison, handler, "with run", budget={"tokens": 1000}) == ("completed", 3, set())


@pytest.mark.parametrize("is_in_thread", [False, True])
def test_each_request_of_a_delegate_waits_for_capacity(comparison, is_in_thread):
    async def handler(world, task):
        clerk = Agent(model(world, "clerk"), tools=[look])

        async def delegate(ctx: RunContext):
            return (await clerk.run("go", usage=ctx.usage)).output

        def delegate_in_thread(ctx: RunContext):
            return asyncio.run(delegate(ctx))

        tool = Tool(delegate_in_thread if is_in_thread else delegate, name="delegate")
        return await run(task, Agent(model(world), tools=[tool]))

    pattern = Pattern("", replies(call("delegate"), clerk=[call("look")]), None, handler)
    stopped = comparison.with_budget(pattern, "fail", requests=2)
    assert (stopped.results, len(stopped.requests)) == ([{"failed": "budget_spent"}], 2)
    assert comparison.with_budget(pattern, requests=9).usage["requests"] == "4"


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_compaction_is_counted_and_not_repeated(comparison, monkeypatch, is_upgraded):
    async def handler(world, task):
        class Compacting(FunctionModel):
            async def compact_messages(self, request_context, *, instructions=None):
                world.effect("compact")
                return ModelResponse([CompactionPart("Summary.")], usage=RequestUsage(input_tokens=1000))

        def answer(messages, _):
            world.effect("answer")
            return ModelResponse([TextPart("Hi.")], usage=RequestUsage(input_tokens=1))

        task._attempt.is_strict = True
        compacting = Compacting(answer, profile={"supports_compaction_on_demand": True})
        agent = Agent(compacting, capabilities=[NativeCompaction()])
        history = [ModelRequest.user_text_prompt("Hello."), ModelResponse([TextPart("Hello.")])]
        with monkeypatch.context() as patch:
            # A task of format 1 may have no record of the compaction.
            if is_upgraded and task.attempt == 1:
                task._attempt.replay.records.format_of = lambda _: 1
                patch.setattr(_CompactingModel, "compact_messages", WrapperModel.compact_messages)
            await run(task, agent, prompt="go", message_history=history, compact=True)
        await task.approve("Pay?")

    world = comparison.with_budget(Pattern("", None, None, handler), tokens=9999)
    assert world.effects == [["compact"], ["answer"], *[["compact"]] * is_upgraded]
    assert (world.usage["requests"], world.usage["tokens"], world.outcomes[0].warnings) == ("2", "1001", [])
