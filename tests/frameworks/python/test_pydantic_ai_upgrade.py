"""A task that a library of format 0 has parked in a checkpoint is finished by this one.

The fixture has what that library sent to its node. To record it, run this file with that library beside `muster dev`.
"""

import json
from pathlib import Path

from comparison import Pattern, World
from pydantic_ai import Agent, ApprovalRequired, BinaryContent, ModelRetry, RunContext
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai_patterns import last_request, model, replies, tool
from scripted_model import call, say

from muster_agents import Worker
from muster_agents.pydantic_ai import run

FIXTURE = Path(__file__).with_name("pydantic_ai_parked.json")
SCRIPT = replies(call("flaky"), call("screenshot"), call("pay"), say("Paid."))


class Browser(AbstractCapability):
    """The older library did not refuse it."""

    def durable_unsupported_reason(self, spec):
        return "its page is lost"


async def answer(world, task):
    def flaky():
        world.effect("flaky")
        raise ModelRetry("Again.")

    def pay(ctx: RunContext):
        if not ctx.tool_call_approved:
            raise ApprovalRequired
        world.effect("pay")

    screenshot = tool(world, "screenshot", BinaryContent(b"\x89PNG", media_type="image/png"))
    agent = Agent(model(world), tools=[flaky, screenshot, pay])

    @agent.output_validator
    async def review(output: str):
        return output if await task.approve("Send it?") else "No."

    return await run(task, agent, capabilities=[Browser()] if task.text == "one" else [])


def test_a_parked_task_repeats_nothing_and_leaves_its_messages(muster):
    attempts = json.loads(FIXTURE.read_text())
    world = World(Pattern("upgrade", SCRIPT, None, None))
    worker = Worker()

    @worker.task("agent")
    async def handler(task):
        if task.text == "two" or str(task.attempt) not in attempts:
            return await answer(world, task)
        for action, fields in attempts[str(task.attempt)]:
            await task._attempt.send(action, **fields)
        task._attempt.end(is_lost=True)

    muster.serve(worker)
    first = muster.run("agent", "one", conversation="c", answers=[True, True])
    assert (first.result, first.text, world.events) == ("Paid.", "Paid.", [])
    assert [it["name"] for it in first.parts if it["type"] == "tool_call"] == [
        "flaky",
        "screenshot",
        "pay",
        "approval",
    ]

    world.pattern.script = replies()
    muster.run("agent", "two", conversation="c", answers=[True])
    assert "data:image/png;base64,iVBORw==" in last_request(world)


def record():
    from muster_agents import Client
    from muster_agents._worker.consumer import Consumer

    attempts, send = {}, Consumer.send
    worker = Worker()
    world = World(Pattern("upgrade", SCRIPT, None, None))

    @worker.task("agent")
    async def handler(task):
        return await answer(world, task)

    async def recording(self, action, payload):
        await send(self, action, payload)
        fields = {name: it for name, it in payload.items() if name not in ("task_id", "attempt")}
        if action != "release":
            # The release has the whole checkpoint again.
            fields.pop("checkpoint", None)
        attempts.setdefault(payload["attempt"], []).append(json.loads(json.dumps([action, fields])))
        if action == "release" and len(attempts) == 1:
            task.answer(task.questions()[0]["id"], True)
        elif action == "release":
            FIXTURE.write_text(json.dumps(attempts))
            worker.stop()

    Consumer.send = recording
    task = Client().submit("agent", "one", conversation="c")
    worker.run()


if __name__ == "__main__":
    record()
