"""An agent of pydantic-ai counts its requests, and stops when a budget is spent."""

import asyncio
import pickle
from contextlib import suppress

from comparison import Pattern, cost, usage_of
from interrupted_answers import check_interrupted_answers
from pydantic_ai import Agent, RunContext
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.test import TestModel as FixedModel
from pydantic_ai_patterns import approved, model, replies
from scripted_model import Reply, call

from muster_agents import Fatal, TaskFailed, Worker
from muster_agents.pydantic_ai import run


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

    world = comparison.with_budget(Pattern("", replies(call("plainly"), plain=[]), None, handler), tokens=99)
    amount, delegate = world.outcomes[0].task.get()["warnings"]
    assert (amount["code"], delegate["code"]) == ("usage_missing", "usage_missing")
    assert "'cost'" in amount["message"]
    assert "ran a Pydantic AI agent directly" in delegate["message"]


def test_a_tool_that_reports_its_delegate_s_usage_causes_no_warning(comparison):
    async def handler(world, task):
        async def plainly():
            result = await Agent(model(world, "plain")).run("go")
            await task.use(tokens=15, cached_tokens=None)
            return result.output

        return await run(task, Agent(model(world), tools=[plainly]))

    world = comparison.with_budget(Pattern("", replies(call("plainly"), plain=[]), None, handler), tokens=99)
    assert world.outcomes[0].warnings == []


def test_work_beyond_a_timeout_that_a_replay_restarted_causes_a_warning(comparison):
    worker = Worker()

    @worker.task("slow")
    async def slow(task):
        # The first attempt has ample time, so that a busy machine does not matter.
        timeout = 600 if task.attempt == 1 else float(task.text)

        async def work():
            await asyncio.sleep(2.1)

        await run(task, Agent(FixedModel(), tools=[work]), timeout=timeout)
        await task.sleep(3)

    comparison.server.serve(worker)
    for timeout, codes in (("2", ["limit_restarted"]), ("600", [])):
        task = comparison.server.run("slow", timeout).task.get()
        assert [warning["code"] for warning in task.get("warnings", ())] == codes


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
