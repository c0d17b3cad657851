"""An agent of the OpenAI Agents SDK does on Muster what it does without."""

import asyncio
import contextlib
import dataclasses
import itertools
import json
import uuid
from pathlib import Path

import agents
import openai_agents_patterns as chat
import openai_agents_responses_patterns as responses
import pytest
from agents import Agent, ComputerTool, GuardrailFunctionOutput, RunContextWrapper, function_tool
from agents.sandbox import SandboxAgent
from attachments import check_attachments
from comparison import IS_FULL_SIZE, Comparison, Pattern, cost, usage_of
from context_cases import codes_of
from interrupted_answers import check_interrupted_answers
from openai_agents_runs import by_agent, config, in_turn, parts, pattern, texts, tool
from refused_messages import check_refused_messages
from scripted_model import Reply, call, say
from scripted_responses import ResponsesWorld, act

from muster_agents import Fatal, TaskFailed, Worker
from muster_agents.openai_agents import run
from muster_agents.testing import TestServer

PATTERNS = {name: it for name, it in (vars(chat) | vars(responses)).items() if isinstance(it, Pattern)}
# Each of these is close to another pattern or test, and costs a second or two.
ONLY_AT_FULL_SIZE = {
    "approval_by_arguments",
    "computer_use",
    "forced_tool_whose_result_is_the_answer",
    "handoff_in_each_turn",
    "hosted_tools",
    "parallel_agents_as_tools",
    "trimmed_input",
}


@pytest.fixture(scope="module")
def comparison():
    with TestServer(timeout=300) as server:
        yield Comparison(server, ResponsesWorld)


@pytest.fixture
def converse(comparison):
    """Runs a handler for some turns, on Muster only."""

    def converse(script, handler, *turns, **fields):
        return comparison.on_muster(Pattern("", script, None, handler, turns or ("one",), **fields))

    return converse


def running(build, **options):
    """A handler that runs an agent, and returns the message of what ends its task."""

    async def handler(world, task):
        try:
            return await run(task, build(world), **{"run_config": config(world), **options})
        except Fatal as error:
            return f"{type(error).__name__}: {error}"

    return handler


def said(request):
    return [(message["role"], message.get("content")) for message in request["messages"]]


@pytest.mark.parametrize("name", [name for name in PATTERNS if IS_FULL_SIZE or name not in ONLY_AT_FULL_SIZE])
def test_pattern(comparison, name):
    comparison.compare(dataclasses.replace(PATTERNS[name], name=name))


def test_turns_that_the_agent_has_not_completed_follow_its_items(converse):
    async def handler(world, task):
        if task.text == "two":
            return await task.write("From other code.")
        agent = Agent("a", tools=[tool(world, "look")], output_guardrails=[chat.no_three(world)])
        await run(task, agent, run_config=config(world))

    world = converse(in_turn(call("look")), handler, "one", "two", "three", "four")
    assert said(world.requests[-2])[3:] == [
        ("assistant", "one: look done"),
        ("user", "two"),
        ("assistant", "From other code."),
        ("user", "three"),
        ("assistant", None),
        ("tool", "look done"),
        ("assistant", "[No answer]"),
        ("user", "four"),
    ]


def test_without_memory_the_agent_reads_what_was_shown(converse):
    world = converse(chat.ROUTING, running(chat.desk, memory=None), "two", "three")
    assert said(world.requests[2]) == [
        ("system", "triage"),
        ("user", "two"),
        ("assistant", "billing"),
        ("user", "three"),
    ]


def test_an_agent_with_its_own_input_and_memory_sees_only_those(converse):
    world = converse(
        lambda _: say("Noted."), running(lambda _: Agent("a"), input="Hi", memory="own"), "one", "two"
    )
    assert said(world.requests[1]) == [("user", "Hi"), ("assistant", "Noted."), ("user", "Hi")]


def test_a_tool_may_run_another_agent(converse):
    def build(world):
        @function_tool
        async def consult(context: RunContextWrapper):
            return await run(context.context, Agent("b", instructions="b"), run_config=config(world))

        return Agent("a", instructions="a", tools=[consult])

    world = converse(by_agent(a=in_turn(call("consult")), b=lambda _: say("Yes. ")), running(build))
    assert world.results == ["one: Yes. "]


def test_the_first_agents_guardrail_outlasts_a_handoff_and_what_it_rejects_stays_out(converse):
    def build(world):
        def screen(_context, _agent, items):
            return GuardrailFunctionOutput(None, items[-1]["content"] == "secret")

        return chat.desk(world).clone(input_guardrails=[agents.input_guardrail(screen)])

    world = converse(chat.ROUTING, running(build), "two", "secret", "three")
    assert world.results[1].startswith("InputGuardrailTripwireTriggered")
    assert said(world.requests[-1])[0] == ("system", "billing")
    assert (len(world.requests), "secret" in json.dumps(world.requests)) == (3, False)


@pytest.mark.parametrize(("is_caught", "options"), [(True, {}), (False, {}), (False, {"memory": None})])
def test_an_unanswered_message_goes_with_the_turn_that_a_guardrail_rejects(comparison, is_caught, options):
    def screen(_context, _agent, items):
        return GuardrailFunctionOutput(None, "secret" in json.dumps(items))

    agent = Agent("a", input_guardrails=[agents.input_guardrail(screen)])
    world, rules = ResponsesWorld(Pattern("", lambda _: say("Yes."), None, None)), "Be brief."

    async def handler(task):
        if task.text == "secret":
            raise Fatal("before the guardrail")
        with contextlib.suppress(agents.InputGuardrailTripwireTriggered if is_caught else ()):
            await run(task, agent, run_config=config(world), **options)

    name, worker = uuid.uuid4().hex, Worker()
    worker.task(name)(handler)
    comparison.server.serve(worker)
    first = {"context": [{"role": "system", "parts": [{"type": "text", "text": rules}]}]}
    codes = []
    for message, fields in [("secret", first), ("two", {}), ("three", {}), ("four", {})]:
        with contextlib.suppress(TaskFailed):
            outcome = comparison.server.run(name, message, conversation=name, **fields)
            codes += [warning["code"] for warning in outcome.warnings]
    assert "history_shortened" in codes
    assert [said(request) for request in world.requests] == [
        [("system", rules), ("user", "three")],
        [("system", rules), ("user", "three"), ("assistant", "Yes."), ("user", "four")],
    ]


@pytest.mark.parametrize("options", [{}, {"memory": None}])
def test_a_caught_rejection_hides_the_message_from_other_agents_unless_one_answers_it(comparison, options):
    def screen(_context, _agent, items):
        return GuardrailFunctionOutput(None, True)

    support = Agent("support", input_guardrails=[agents.input_guardrail(screen)])
    world = ResponsesWorld(Pattern("", lambda _: say("Yes."), None, None))

    async def handler(task):
        if task.text != "last":
            with contextlib.suppress(agents.InputGuardrailTripwireTriggered):
                await run(task, support, run_config=config(world))
        if not task.text.startswith("secret"):
            await run(task, Agent("sales"), run_config=config(world), **options)

    name, worker = uuid.uuid4().hex, Worker()
    worker.task(name)(handler)
    comparison.server.serve(worker)
    for message in ["secret 1", "passed on", "secret 2", "last"]:
        assert not comparison.server.run(name, message, conversation=name).warnings
    assert [text for role, text in said(world.requests[-1]) if role == "user"] == ["passed on", "last"]


@pytest.mark.parametrize("uses_adapter", [True, False])
def test_the_output_of_a_guardrails_agent_is_hidden(comparison, uses_adapter):
    world = ResponsesWorld(Pattern("", lambda _: say("Yes."), None, None))

    async def screen(context, _agent, _items):
        if uses_adapter:
            await run(context.context, Agent("checker"), input="Fraud?", run_config=config(world))
        else:
            await agents.Runner.run(Agent("checker"), "Fraud?", run_config=config(world))
        return GuardrailFunctionOutput(None, False)

    async def handler(task):
        support = Agent("support", input_guardrails=[agents.input_guardrail(screen)])
        await run(task, support, run_config=config(world))

    name, worker = uuid.uuid4().hex, Worker(strict=True)
    worker.task(name)(handler)
    comparison.server.serve(worker)
    outcome = comparison.server.run(name, "Hello")
    assert (outcome.text, outcome.warnings) == ("Yes.", [])


def test_a_hook_may_change_its_own_fields(converse):
    @dataclasses.dataclass
    class Noting(agents.AgentHooks):
        names: list

        async def on_start(self, context, agent):
            self.names.append(agent.name)

    hooks = Noting([])
    world = converse(lambda _: say("Yes."), running(lambda _: Agent("a", hooks=hooks)))
    assert (world.results, hooks.names) == (["Yes."], ["a"])


def test_the_first_agent_answers_once_a_deploy_has_removed_the_last(converse):
    async def handler(world, task):
        agent = chat.desk(world) if task.text == "two" else Agent("triage", instructions="triage")
        return await run(task, agent, run_config=config(world))

    assert converse(chat.ROUTING, handler, "two", "one").results == ["billing", "triage"]


def test_a_tools_result_that_is_rejected_as_the_answer_is_not_shown(converse):
    def build(world):
        guardrails = [chat.no_three(world)]
        tools = [tool(world, "look", "three")]
        return Agent("a", tools=tools, tool_use_behavior="stop_on_first_tool", output_guardrails=guardrails)

    world = converse(lambda _: call("look"), running(build))
    assert world.results[0].startswith("OutputGuardrailTripwireTriggered")
    assert "three" not in json.dumps(world.outcomes[0].parts)


def test_an_answer_that_the_sdk_objects_to_is_final(converse):
    world = converse(lambda _: call("unknown"), running(lambda _: Agent("a")))
    assert world.results[0].startswith("ModelBehaviorError")


def test_the_sdks_retry_of_a_request_is_replayed(converse):
    statuses = itertools.chain([503], itertools.repeat(200))
    retry = {
        "max_retries": 1,
        "backoff": {"initial_delay": 0},
        "policy": agents.retry_policies.provider_suggested(),
    }

    def build(world):
        return Agent("a", tools=[tool(world, "pay", needs_approval=True)], model_settings={"retry": retry})

    def script(request):
        return dataclasses.replace(in_turn(call("pay"))(request), status=next(statuses))

    world = converse(script, running(build))
    assert (world.results, len(world.requests)) == (["one: pay done"], 3)


def test_the_question_about_a_shells_call_has_its_commands(converse):
    prompts = []

    async def handler(world, task):
        agent = Agent("a", tools=[agents.ShellTool(executor=world.effect, needs_approval=True)])
        await run(task, agent, run_config=config(world, responses=True))

    world = converse(
        in_turn(act("shell_call", action={"commands": ["rm a"]})),
        handler,
        answer=lambda it: bool(prompts.append(it)),
    )
    assert "rm a" in prompts[0]
    assert (world.effects, parts(world, "tool_result")[0]["denied"]) == ([], True)


def test_a_crash_among_parallel_calls_loses_no_change_of_the_context(comparison):
    @pattern(
        lambda it: say("Done.") if it.results else Reply(calls=[("a", {}), ("b", {})]),
        context_type=chat.Booking,
        turns=("one",),
    )
    def choosing(world):
        async def choose(context: agents.tool_context.ToolContext):
            context.context.seats.append(context.tool_name)

        return Agent("a", tools=[function_tool(choose, name_override=name) for name in "ab"])

    for commit in (2, 3):
        assert sorted(comparison.on_muster(choosing, commit).results[0]["context"]["seats"]) == ["a", "b"]


class Rewriting(agents.RunHooks):
    async def on_agent_start(self, context, agent):
        agent.instructions = "Other."


def plain(_):
    return Agent("a")


def with_new_computer(world):
    operator = Agent("b", tools=[ComputerTool(lambda run_context: responses.Screen(world))])
    return Agent("a", tools=[operator.as_tool("b", "")])


@pytest.mark.parametrize(
    ("name", "build", "options"),
    [
        ("session", plain, {"session": object()}),
        ("conversation_id", plain, {"conversation_id": "conv_1"}),
        ("previous_response_id", plain, {"previous_response_id": "resp_1"}),
        ("run_config.sandbox", plain, {"run_config": {"sandbox": {}}}),
        ("SandboxAgent", lambda _: Agent("a", handoffs=[agents.handoff(SandboxAgent("b"))]), {}),
        ("ComputerTool", with_new_computer, {}),
        ("on_agent_start", plain, {"hooks": Rewriting()}),
    ],
)
def test_refusal(converse, name, build, options):
    world = converse(None, running(build, **options))
    assert world.results[0].startswith("Fatal") and name in world.results[0]
    assert world.requests == []


@pytest.mark.parametrize("option", ["on_stream", "session"])
def test_an_agent_as_tool_that_is_one_step_cannot_ask(converse, option):
    options = {option: (lambda _: None) if option == "on_stream" else agents.SQLiteSession("s")}
    (result,) = converse(chat.NESTED, running(lambda world: chat.nested(world, **options))).results
    assert "refund needs approval" in result and option in result


@pytest.mark.parametrize("option", ["on_stream", "session"])
@pytest.mark.parametrize("results_before_failure", [0, 1])
def test_an_agent_as_tool_that_is_one_step_repeats_no_finished_tool(
    comparison, option, results_before_failure
):
    options = {option: (lambda _: None) if option == "on_stream" else agents.SQLiteSession("s")}
    attempts = []

    def billing(request):
        if attempts == [1] and len(request.results) == results_before_failure:
            raise ConnectionError
        return in_turn(call("pay"))(request)

    async def handler(world, task):
        attempts.append(task.attempt)
        clerk = Agent("billing", instructions="billing", tools=[tool(world, "pay")])
        tools = [clerk.as_tool("billing", "", failure_error_function=None, **options)]
        await run(task, Agent("desk", instructions="desk", tools=tools), run_config=config(world))

    script = chat.by_agent(desk=in_turn(call("billing", input="go")), billing=billing)
    name = f"{option}-{results_before_failure}"
    world = comparison._worlds[name] = ResponsesWorld(Pattern("", script, None, handler))
    stopping = pytest.raises(TaskFailed, match="would repeat a finished tool call")
    with stopping if results_before_failure else contextlib.nullcontext():
        comparison.server.run("agent", "one", conversation=name)
    assert (attempts, world.effects) == ([1, 2], [["pay"]])


def test_a_task_that_the_library_of_d5bd1ff_has_parked_finishes(converse):
    """The checkpoint has three responses, the result of `look`, a step of `on_handoff`, and a question."""
    checkpoint = json.loads(Path(__file__).with_name("openai_agents_checkpoint.json").read_text())

    async def handler(world, task):
        if task.attempt == 1:
            await task._attempt.send("release", checkpoint=checkpoint, delay_ms=0)
            return task._attempt.end(is_lost=True)
        billing = Agent("billing", tools=[tool(world, "pay", needs_approval=True)])
        to_billing = agents.handoff(billing, on_handoff=lambda _: task.step("note", world.effect, "note"))
        await run(
            task,
            Agent("triage", tools=[tool(world, "look")], handoffs=[to_billing]),
            run_config=config(world),
        )

    world = converse(in_turn(), handler)
    assert (world.effects, len(world.requests)) == ([["pay"]], 1)
    assert texts(world) == ['one: look done; {"assistant": "billing"}; pay done']


def calling(calls):
    def script(request):
        return call("choose", seat="x" * 100) if len(request.results) < calls else say("Done.")

    @pattern(script, context_type=chat.Booking, turns=("one",))
    def many_calls(world):
        @function_tool
        async def choose(context: RunContextWrapper, seat: str):
            context.context.seats.append(seat)
            return seat

        return Agent("a", tools=[choose]), {"max_turns": None}

    return many_calls


def chatting(turns):
    messages = tuple(f"Message {number}" for number in range(turns))
    settings = {"call_model_input_filter": chat.last_two}
    return pattern(lambda request: say(f"{request.text} " * 20), settings=settings, turns=messages)(plain)


@pytest.mark.parametrize(("load", "short", "full"), [(calling, 2, 20), (chatting, 2, 100)])
def test_stored_bytes_are_linear(comparison, load, short, full):
    size = full if IS_FULL_SIZE else short
    few, many = comparison.stored_bytes(load(size)), comparison.stored_bytes(load(size * 10))
    print(f"{load.__name__}: {few} bytes for {size}, {many} for {size * 10}")
    assert many <= few * 13


def test_each_request_of_all_agents_counts_once_over_approvals_and_budgets(comparison):
    def build(world):
        async def judge(context, agent, input):
            await agents.Runner.run(Agent("judge", instructions="judge"), "Fine?", run_config=config(world))
            return GuardrailFunctionOutput(None, False)

        clerk = Agent("clerk", instructions="clerk", tools=[tool(world, "pay", needs_approval=True)])
        desk = Agent("desk", instructions="desk", tools=[clerk.as_tool("ask", "")])
        return Agent("a", instructions="a", handoffs=[desk], input_guardrails=[agents.InputGuardrail(judge)])

    def desk(request):
        return say("Done.") if len(request.results) > 1 else call("ask", input="Pay.")

    script = by_agent(
        judge=in_turn(), a=in_turn(call("transfer_to_desk")), desk=desk, clerk=in_turn(call("pay"))
    )
    world = comparison.with_budget(Pattern("", script, None, running(build, cost=cost)), tokens=60)
    assert world.asked == [("approval", 4), ("budget", 4)]
    assert (len(world.requests), world.effects, world.usage) == (6, [["pay"]], usage_of(6, "0.07"))


def test_a_cost_that_is_no_amount_fails_the_task(comparison):
    handler = running(lambda _: Agent("a"), cost=lambda *_: float("nan"))
    world = comparison.with_budget(Pattern("", in_turn(), None, handler), cost=1)
    assert (world.results, len(world.requests)) == ([{"failed": "Fatal"}], 1)


def test_the_state_has_references_to_files_and_the_model_gets_those_within_the_budget(comparison):
    check_attachments(comparison, lambda world, task: run(task, Agent("reader"), run_config=config(world)))


def test_a_withheld_answer_is_written_although_its_check_spent_the_budget(comparison):
    async def handler(world, task):
        @agents.output_guardrail
        async def check(*_):
            await task.use(cost=1)
            return GuardrailFunctionOutput(None, False)

        return await run(task, Agent("a", output_guardrails=[check]), run_config=config(world))

    world = comparison.with_budget(Pattern("", lambda _: say("paid"), None, handler), "fail", cost=1)
    assert [outcome.text for outcome in world.outcomes] == ["paid"]


def test_the_stated_tokens_of_an_interrupted_answer_count(comparison):
    check_interrupted_answers(comparison, running(lambda _: Agent("a")))


@pytest.mark.parametrize("own", [{}, {"approver": "client"}])
def test_a_run_inside_a_tool_inherits_the_approver_unless_it_has_its_own(comparison, own):
    def handler(world, task):
        @function_tool
        async def delegate():
            inner = Agent("inner", instructions="inner", tools=[tool(world, "pay", needs_approval=True)])
            return await run(task, inner, input="go", run_config=config(world), **own)

        outer = Agent("outer", instructions="outer", tools=[delegate])
        return run(task, outer, approver="owner", run_config=config(world))

    script = by_agent(outer=in_turn(call("delegate")), inner=in_turn(call("pay")))
    assert comparison.respondents(script, handler) == [own.get("approver", "owner")]


@pytest.mark.parametrize("is_reported", [False, True])
def test_an_agent_in_a_thread_causes_a_warning_unless_its_usage_is_reported(converse, is_reported):
    async def handler(world, task):
        @function_tool
        async def consult():
            inner = Agent("inner", instructions="inner")
            await asyncio.to_thread(agents.Runner.run_sync, inner, "go", run_config=config(world))
            if is_reported:
                await task.use(tokens=15)

        await run(task, Agent("outer", instructions="outer", tools=[consult]), run_config=config(world))

    world = converse(by_agent(outer=in_turn(call("consult")), inner=in_turn()), handler)
    assert len(world.requests) == 3
    assert codes_of(world.outcomes[0]) == ([] if is_reported else ["usage_missing"])


def test_a_message_that_the_handler_refused_is_hidden(comparison):
    check_refused_messages(comparison, lambda world, task: run(task, Agent("a"), run_config=config(world)))
