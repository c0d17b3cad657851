"""What has no native run to compare with: later tries, turns that kept nothing, refusals, and growth."""

import asyncio
import time
from dataclasses import replace

import pytest
from attachments import check_attachments
from comparison import IS_FULL_SIZE, World, run_natively
from pydantic_ai import (
    Agent,
    DeferredToolRequests,
    ExternalToolset,
    ModelRetry,
    RunContext,
    ToolDefinition,
    UsageLimits,
)
from pydantic_ai.capabilities import Hooks, Instrumentation
from pydantic_ai.models.fallback import FallbackModel
from pydantic_ai.models.function import FunctionModel
from pydantic_ai_patterns import Chat, approved, last_request, model, pattern, replies, tool
from refused_messages import check_refused_messages
from scripted_model import Reply, call, say

from muster_agents.pydantic_ai import run


def only_select(world, task):
    agent = Agent(model(world), tools=[tool(world, "look")])

    @agent.output_validator
    def check(output: str):
        if output != "SELECT":
            raise ModelRetry("Only SELECT.")
        return output

    return run(task, agent)


def test_after_failed_validation_the_next_try_asks_the_model_again(comparison):
    answers = iter([call("look"), say("DELETE"), say("DROP"), say("TRUNCATE"), say("SELECT")])
    chat = Chat(comparison, lambda _: next(answers), only_select)
    outcome = chat.send("one")
    assert (outcome.text, chat.world.effects) == ("SELECT", [["look", 0]])
    assert [it["type"] for it in outcome.parts] == ["tool_call", "tool_result", "text"]
    assert chat.world.requests[3] == chat.world.requests[1]


def test_a_model_that_never_passes_uses_up_the_tries(comparison):
    chat = Chat(comparison, replies(call("look"), say("DELETE"), say("DROP")), only_select)
    assert chat.failure("one").code == "tries_exhausted"
    assert (len(chat.world.requests), chat.world.effects) == (1 + 3 * 2, [["look", 0]])


def test_after_wrong_arguments_the_next_try_asks_the_model_again(comparison):
    answers = iter([call("look", n="x"), call("look", n="y"), call("look", n=1), say("Done.")])
    chat = Chat(
        comparison,
        lambda _: next(answers),
        lambda world, task: run(task, Agent(model(world), tools=[tool(world, "look")])),
    )
    assert (chat.send("one").text, chat.world.effects) == ("Done.", [["look", 1]])


@pytest.mark.parametrize("error", ["OutputRetriesExceeded", "UsageLimitExceeded"])
def test_no_try_follows_if_it_would_repeat_a_tool_or_fail_alike(comparison, error):
    attempts = []

    def handler(world, task):
        attempts.append(task.attempt)
        agent = Agent(
            model(world), tools=[tool(world, "look")], output_type=int, retries=int(error[0] == "U")
        )
        return run(task, agent, usage_limits=UsageLimits(request_limit=1))

    chat = Chat(comparison, replies(Reply(calls=[("look", {}), ("final_result", {})])), handler)
    assert (chat.failure("one").code, attempts, chat.world.effects) == (error, [1], [["look", 0]])


def test_a_failed_request_is_repeated_alone(comparison):
    answers = iter([call("look"), Reply("busy", status=503), say("Done.")])
    chat = Chat(
        comparison,
        lambda _: next(answers),
        lambda world, task: run(task, Agent(model(world), tools=[tool(world, "look")])),
    )
    assert (chat.send("one").text, chat.world.effects) == ("Done.", [["look", 0]])


def test_turns_of_other_code_come_before_and_after_the_kept_messages(comparison):
    async def handler(world, task):
        if task.text == "hello":
            return "Hello."
        return await run(task, Agent(model(world), system_prompt="Be kind."))

    chat = Chat(comparison, replies(), handler)
    for text in ("hello", "one", "hello", "two"):
        chat.send(text)
    assert [text for _, text in chat.said] == [
        "Be kind.",
        "hello",
        "Hello.",
        "one",
        "one:",
        "hello",
        "Hello.",
        "two",
    ]


@pytest.mark.parametrize("how", ["none", "in a step"])
def test_without_a_memory_the_agent_reads_what_was_shown(comparison, how):
    async def handler(world, task):
        agent = Agent(model(world), system_prompt=f"Now {task.text}.")
        if how == "in a step":
            await task.step("agent", run, task, agent)
        else:
            await run(task, agent, memory=None)
        await task.write(" More.")

    chat = Chat(comparison, replies(), handler)
    first = chat.send("one")
    chat.send("two")
    assert chat.said == [("system", "Now two."), ("user", "one"), ("assistant", first.text), ("user", "two")]


@pytest.mark.parametrize(
    ("options", "message"),
    [({}, "overwrite each other's memory"), ({"aprover": "owner"}, "Did you mean 'approver'")],
)
def test_a_second_run_with_the_same_memory_or_a_wrong_option_makes_no_request(comparison, options, message):
    async def handler(world, task):
        await run(task, Agent(model(world)))
        await run(task, Agent(model(world)), **options)

    chat = Chat(comparison, replies(), handler)
    assert message in str(chat.failure("one"))
    assert len(chat.world.requests) == 1


def test_two_agents_of_a_turn_keep_their_own_messages(comparison):
    async def handler(world, task):
        for name in ("first", "second"):
            await run(task, Agent(model(world), system_prompt=name), memory=name)

    chat = Chat(comparison, replies(), handler)
    chat.send("one")
    chat.send("two")
    assert chat.said == [("system", "second"), ("user", "one"), ("assistant", "one:"), ("user", "two")]


def test_a_deferred_call_without_a_result_does_not_end_the_conversation(comparison):
    async def handler(world, task):
        toolset = ExternalToolset([ToolDefinition(name="locate")])
        await run(task, Agent(model(world), toolsets=[toolset], output_type=[str, DeferredToolRequests]))

    chat = Chat(
        comparison, lambda request: call("locate") if request.text == "one" else say("Fine."), handler
    )
    chat.send("one")
    assert chat.send("two").text == "Fine."
    assert "[No result]" in last_request(chat.world)


@pytest.mark.parametrize("wrap", [lambda it: it, FallbackModel])
def test_text_is_sent_while_the_model_writes(comparison, wrap):
    async def handler(world, task):
        async def stream(messages, info):
            yield "Hello "
            yield "you"
            await task.write("!")

        hooks = Hooks(before_model_request=lambda ctx, request: request)
        await run(
            task, Agent(wrap(FunctionModel(stream_function=stream)), capabilities=[hooks, Instrumentation()])
        )

    assert Chat(comparison, None, handler).send("one").text == "Hello you!"


@pytest.mark.parametrize(
    "method, arguments", [("cancel", ()), ("submit_output", ("final_result", {"response": 1}))]
)
def test_a_tool_cannot_steer_the_run_unseen(comparison, method, arguments):
    async def steer(ctx: RunContext):
        await getattr(ctx, method)(*arguments)

    chat = Chat(
        comparison,
        replies(call("steer")),
        lambda world, task: run(task, Agent(model(world), tools=[steer], output_type=int)),
    )
    failure = chat.failure("one")
    assert (failure.code, method in str(failure)) == ("UserError", True)


def growing(calls, turns):
    """The model gets only the last messages, which keeps this cheap. The agent keeps all."""

    def script(request):
        number = int(request.results[-1].split()[1]) if request.results else 0
        return call("look", n=number + 1) if number < calls else say("Done. " * 20)

    async def turn(world, runner):
        hooks = Hooks(
            before_model_request=lambda ctx, it: replace(it, messages=it.messages[-2 if calls else -1 :])
        )
        agent = Agent(model(world), tools=[tool(world, "look")], capabilities=[hooks])
        return await runner.answer(agent, usage_limits=UsageLimits(request_limit=None))

    return pattern(script, None, turns=("one",) * turns)(turn)


def test_ten_times_the_calls_store_ten_times_the_bytes(comparison):
    stored = []
    for calls in (20, 200) if IS_FULL_SIZE else (2, 20):
        began = time.process_time()
        stored.append(comparison.stored_bytes(growing(calls, 1)))
        if IS_FULL_SIZE:
            between = time.process_time()
            asyncio.run(run_natively(World(growing(calls, 1))))
            seconds = f"{between - began:.2f} s of CPU, natively {time.process_time() - between:.2f} s"
            print(f"{calls} calls: {stored[-1]} bytes, {seconds}")
    assert 5 < stored[1] / stored[0] <= 13


def test_ten_times_the_turns_store_ten_times_the_bytes(comparison):
    few, many = (
        comparison.stored_bytes(growing(0, turns)) for turns in ((100, 1000) if IS_FULL_SIZE else (2, 20))
    )
    print(f"{few} bytes, and {many} for ten times the turns")
    assert 5 < many / few <= 13


def test_the_state_has_references_to_files_and_the_model_gets_those_within_the_budget(comparison):
    check_attachments(comparison, lambda world, task: run(task, Agent(model(world))))


@pytest.mark.parametrize("own", [{}, {"approver": "client"}])
def test_a_run_inside_a_tool_inherits_the_approver_unless_it_has_its_own(comparison, own):
    def handler(world, task):
        async def delegate():
            return await run(task, Agent(model(world, "inner"), tools=[approved(world)]), prompt="go", **own)

        return run(task, Agent(model(world), tools=[delegate]), approver="owner")

    script = replies(call("delegate"), inner=[call("pay")])
    assert comparison.respondents(script, handler) == [own.get("approver", "owner")]


def test_a_message_that_the_handler_refused_is_hidden(comparison):
    check_refused_messages(comparison, lambda world, task: run(task, Agent(model(world))))
