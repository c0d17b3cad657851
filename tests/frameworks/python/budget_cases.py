"""What every adapter does about a model that reports no usage, and about a renamed agent.

Each check gets `run_agent`, an `async (world, task, tool, name="a", **options)` whose agent has that one tool.
"""

import json
import uuid

import httpx2
from comparison import Pattern, World
from scripted_model import call, say

from muster_agents import TaskFailed


class ReticentWorld(World):
    """Its model reports usage only if the request asks for it, and never if the message is "silent"."""

    def serve(self, request):
        body = json.loads(request.content)
        response = super().serve(request)
        is_asked = body.get("stream_options", {}).get("include_usage")
        if is_asked and "silent" not in str(body["messages"]):
            return response
        events = [event for event in response.text.split("\n\n") if '"usage"' not in event]
        return httpx2.Response(200, content="\n\n".join(events), headers=response.headers)


async def look() -> str:
    """Looks."""
    return "looked"


def look_twice(request):
    return say("Done.") if len(request.results) >= 2 else call("look")


def send(comparison, handler, text, **options):
    """Returns how a turn has ended, its number of requests, and its warnings' codes."""
    name = uuid.uuid4().hex
    world = comparison._worlds[name] = ReticentWorld(Pattern("", look_twice, None, handler))
    task = comparison.server.client.submit("agent", text, conversation=name, **options)
    try:
        comparison.server._finish(task, lambda _: True, {})
        ending = "completed"
    except TaskFailed as error:
        ending = error.code
    return ending, len(world.requests), {warning["code"] for warning in task.get().get("warnings", ())}


def check_usage_is_requested(comparison, run_agent):
    def handler(world, task):
        return run_agent(world, task, look)

    assert send(comparison, handler, "go", budget={"tokens": 1000}) == ("completed", 3, set())


def check_missing_usage(comparison, run_agent):
    async def handler(world, task):
        if "reported" in task.text:
            await task.use(tokens=1)
        await run_agent(world, task, look)

    missing = {"usage_missing"}
    assert send(comparison, handler, "silent", budget={"tokens": 1000}) == ("usage_missing", 1, missing)
    assert send(comparison, handler, "silent", budget={"requests": 9}) == ("completed", 3, missing)
    assert send(comparison, handler, "silent") == ("completed", 3, missing)
    assert send(comparison, handler, "silent reported", budget={"tokens": 1000}) == ("completed", 3, missing)


def check_missing_usage_before_a_replay(comparison, run_agent):
    async def handler(world, task):
        world.pattern.script = lambda _: say("Done.")
        await run_agent(world, task, look, name="first")
        await task.approve("Go on?")
        await run_agent(world, task, look, name="second")

    ending, request_count, _ = send(comparison, handler, "silent", budget={"tokens": 1000})
    assert (ending, request_count) == ("usage_missing", 1), ending


def check_uncounted_agent(comparison, run_agent, run_directly):
    """`run_directly` is an `async (world)` that runs an agent where the adapter cannot count its tokens."""
    attempts = set()

    async def handler(world, task):
        async def look() -> str:
            """Asks another agent."""
            await run_directly(World(Pattern("", lambda _: say("Hi."), None, None)))
            if task.text == "reported":
                await task.use(tokens=15)
            # Another attempt then makes the next request, and skips this tool.
            task._attempt.stop.is_draining = task.text == "replayed"
            return "looked"

        attempts.add(task.attempt)
        await run_agent(world, task, look)

    missing = {"usage_missing"}
    assert send(comparison, handler, "go", budget={"tokens": 1000}) == ("usage_missing", 1, missing)
    assert send(comparison, handler, "go", budget={"cost": 1})[:2] == ("usage_missing", 1)
    assert send(comparison, handler, "go", budget={"requests": 9}) == ("completed", 3, missing)
    assert send(comparison, handler, "go") == ("completed", 3, missing)
    assert send(comparison, handler, "reported", budget={"tokens": 1000}) == ("completed", 3, set())
    assert send(comparison, handler, "reported", budget={"cost": 1})[:2] == ("usage_missing", 1)
    assert send(comparison, handler, "replayed", budget={"tokens": 1000}) == ("usage_missing", 1, missing)
    assert attempts == {1, 2}


def check_report_before_a_replay(comparison, run_agent, run_directly):
    """One step reports usage, and another runs an uncounted agent. The replay skips both."""
    attempts = []

    async def handler(world, task):
        async def look() -> str:
            """Reports usage in its first call, and asks another agent in its second."""
            if len(world.requests) == 1:
                await task.use(tokens=15)
            else:
                await run_directly(World(Pattern("", lambda _: say("Hi."), None, None)))
                task._attempt.stop.is_draining = task.text == "replayed"
            return "looked"

        attempts.append(task.attempt)
        await run_agent(world, task, look)

    for text in ("go", "replayed"):
        assert send(comparison, handler, text, budget={"tokens": 1000}) == ("completed", 3, {"usage_missing"})
    assert attempts == [1, 1, 2]


def check_unknown_cost(comparison, run_agent):
    def handler(world, task):
        return run_agent(world, task, look, cost=lambda *_: None)

    assert send(comparison, handler, "go", budget={"cost": 1})[:2] == ("usage_missing", 1)
    assert send(comparison, handler, "go", budget={"tokens": 1000})[:2] == ("completed", 3)
    assert send(comparison, handler, "go") == ("completed", 3, set())


def check_no_cost_function(comparison, run_agent):
    def handler(world, task):
        return run_agent(world, task, look)

    assert send(comparison, handler, "go", budget={"cost": 1}) == ("usage_missing", 1, set())
    client = comparison.server.client
    assert "`cost` option" in client.tasks(status="failed")[0]["error"]["message"]

    client.rule(
        "capped", match={"capability": "agent", "org": "a"}, use={"cost": 1}, every="day", then="fail"
    )
    try:
        assert send(comparison, handler, "go", tags={"org": "a"})[:2] == ("usage_missing", 1)
        ending = send(comparison, handler, "go", tags={"org": "b"}, budget={"tokens": 1000})
        assert ending == ("completed", 3, set())
    finally:
        client.delete_rule("capped")


def check_kind_of_report(comparison, run_agent):
    """A step between two runs reports a meter. After a question, a replay skips the step and the first run."""
    attempts = set()

    async def handler(world, task):
        _, meter, way = task.text.split()
        attempts.add(task.attempt)
        world.pattern.script = lambda _: say("Done.")
        await run_agent(world, task, look, name="first")
        await task.step("report", lambda: task.use(**{meter: 1}))
        if way == "replayed":
            await task.approve("Go on?")
        await run_agent(world, task, look, name="second")

    for model, meter, budget, expected in [
        ("silent", "searches", {"tokens": 1000}, ("usage_missing", 1)),
        ("silent", "cost", {"tokens": 1000}, ("usage_missing", 1)),
        ("silent", "tokens", {"tokens": 1000}, ("completed", 2)),
        ("unpriced", "tokens", {"cost": 9}, ("usage_missing", 1)),
        ("unpriced", "cost", {"cost": 9}, ("completed", 2)),
    ]:
        for way in ("directly", "replayed"):
            text = f"{model} {meter} {way}"
            assert send(comparison, handler, text, budget=budget)[:2] == expected, text
    assert attempts == {1, 2}


def check_report_before_the_first_run(comparison, run_agent):
    """The attempt that reports the meter runs no agent, and the replay skips the report."""

    async def handler(world, task):
        meter = task.text.split()[1]
        await task.step("report", lambda: task.use(**{meter: 1}))
        await task.approve("Go on?")
        assert task.attempt == 2
        await run_agent(world, task, look)

    assert send(comparison, handler, "silent tokens", budget={"tokens": 1000})[:2] == ("completed", 3)
    assert send(comparison, handler, "silent cost", budget={"tokens": 1000})[:2] == ("usage_missing", 1)


def log_of(comparison, outcome):
    server = comparison.server
    headers = {"authorization": f"Bearer {server._keys['MUSTER_KEY']}"}
    response = httpx2.get(
        f"{server.url}/api/v1/tasks/{outcome.task.id}/logs", headers=headers, trust_env=False
    )
    return [line["message"] for line in response.json()["data"]]


def check_renamed_agent(comparison, run_agent):
    async def handler(world, task):
        await run_agent(world, task, look, name=task.text)

    world = comparison.on_muster(
        Pattern("", lambda _: say("Hi."), None, handler, turns=("old", "new", "new"))
    )
    assert [message["role"] for message in world.requests[1]["messages"]] == ["user", "assistant", "user"]
    first, [line], last = (log_of(comparison, outcome) for outcome in world.outcomes)
    assert (first, last) == ([], [])
    assert ":new'. If you have renamed the agent, its old memory is unused." in line


def check_renamed_memory(comparison, run_agent, **own_input):
    async def handler(world, task):
        await run_agent(world, task, look, memory=task.text, **own_input)

    world = comparison.on_muster(
        Pattern("", lambda _: say("Hi."), None, handler, turns=("old", "new", "new"))
    )
    first, [line], last = (log_of(comparison, outcome) for outcome in world.outcomes)
    assert (first, last) == ([], [])
    assert line.startswith("No earlier turn has saved the memory 'new'.")


BUDGET_CHECKS = [
    check_usage_is_requested,
    check_missing_usage,
    check_missing_usage_before_a_replay,
    check_unknown_cost,
    check_no_cost_function,
    check_kind_of_report,
    check_report_before_the_first_run,
    check_renamed_agent,
]
