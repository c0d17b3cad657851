"""A shop's support agent, with a sub-agent and refunds that need approval."""

import os
from pathlib import Path

from pydantic_ai import Agent, RunContext

from muster_agents import Client, Task, Worker
from muster_agents.pydantic_ai import run

MODEL = os.environ.get("MODEL", "test")
support_agent = Agent(MODEL, deps_type=Task, instructions="Help a shop's customers. Look orders up first.")
research_agent = Agent(MODEL, instructions="Say in one sentence what may have become of this order.")
worker = Worker()


@support_agent.tool
async def look_up(context: RunContext[Task], order: str) -> str:
    """Finds out what has become of an order."""
    return str(await context.deps.call("research", order))


@support_agent.tool_plain(requires_approval=True)
def refund(euros: int) -> str:
    """Pays money back to the customer."""
    print(f"Paying {euros} EUR")
    return f"Refunded {euros} EUR."


@worker.task("support", slots=20)
async def support(task: Task) -> str:
    # With approver="owner", only staff could approve.
    return await run(task, support_agent)


@worker.task("research")
async def research(task: Task) -> str:
    return await run(task, research_agent)


if __name__ == "__main__":
    # Your backend would give this token to a user who has signed in.
    muster = Client()
    token = muster.user_token("visitor", targets=["support"])
    print(f"Open {Path(__file__).resolve().with_name('index.html').as_uri()}#url={muster.url}&token={token}")
    worker.run()
