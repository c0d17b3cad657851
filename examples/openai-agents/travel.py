"""A travel agent whose tool calls reach its readers as parts."""

import os

from agents import Agent, RunConfig, function_tool
from fake_model import fake_model

from muster_agents import Task, Worker
from muster_agents.openai_agents import run


@function_tool
def weather(city: str) -> str:
    """The forecast for a city."""
    return f"It is sunny in {city}."


@function_tool(needs_approval=True)
def book(city: str) -> str:
    """Books a trip."""
    print(f"Booking {city}")
    return f"Your trip to {city} is booked."


agent = Agent[Task]("Travel agent", instructions="Check the weather, then book.", tools=[weather, book])
worker = Worker()


@worker.task("travel")
async def travel(task: Task) -> None:
    config = RunConfig(model=os.environ.get("MODEL") or fake_model(), tracing_disabled=True)
    await run(task, agent, run_config=config)


if __name__ == "__main__":
    worker.run()
