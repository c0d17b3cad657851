"""A support and research assistant. Muster stores its chats, files, jobs and timers."""

import os
from dataclasses import dataclass
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from openai import AsyncOpenAI
from pydantic_ai import Agent, FunctionToolset, ModelRetry, RunContext
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.messages import ModelMessage, ModelRequest, UserPromptPart
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

import prompts
import shop
from muster_agents import Fatal, StoredFile, Task, Worker
from muster_agents.pydantic_ai import ModelUsage, run

# Muster retries failed requests itself, within the provider's rate limit.
provider = OpenAIProvider(openai_client=AsyncOpenAI(max_retries=0))
model = OpenAIChatModel(os.environ["MODEL"], provider=provider, settings={"max_tokens": 2000})
assistant = Agent(model, deps_type=Task)
planner = Agent(model, instructions=prompts.PLANNER, output_type=list[str])
writer = Agent(model, instructions=prompts.WRITER)
actions = FunctionToolset[Task]()
worker = Worker()


def cost(_model: str | None, usage: ModelUsage) -> float:
    return (3 * usage.input_tokens + 15 * usage.output_tokens) / 1_000_000


@worker.task("assistant", slots=50)
async def chat(task: Task) -> str:
    # Reminders and job reports do not come from the user, so the model must not act on them.
    toolsets = [] if task.is_instruction else [actions]
    return await run(task, assistant, toolsets=toolsets, capabilities=[ProcessHistory(summarise)], cost=cost)


@assistant.instructions
def instructions(context: RunContext[Task]) -> str:
    zone = ZoneInfo(context.deps.tags.get("time_zone", "UTC"))
    return prompts.ASSISTANT.format(now=datetime.now(zone))


async def summarise(context: RunContext[Task], messages: list[ModelMessage]) -> list[ModelMessage]:
    """Replaces all but the last three turns of a long chat with a summary."""
    turns = [n for n, message in enumerate(messages) if UserPromptPart in map(type, message.parts)]
    if len(turns) <= 12:
        return messages
    older, newer = messages[: turns[-3]], messages[turns[-3] :]
    summary = await run(context.deps, writer, prompt=prompts.SUMMARISE, message_history=older)
    return [ModelRequest.user_text_prompt(prompts.SUMMARY + summary), *newer]


@assistant.tool
async def list_orders(context: RunContext[Task]) -> list[shop.Order]:
    """Lists the user's orders."""
    return await shop.orders(context.deps)


@actions.tool
async def write_file(context: RunContext[Task], name: str, content: str) -> str:
    """Gives the user a text file."""
    await context.deps.file(content, name)
    return "The user has the file."


@actions.tool
async def remind(context: RunContext[Task], about: str, at: datetime) -> str:
    """Reminds the user of something at their local time."""
    task = context.deps
    name, text = f"reminder-{await task.idempotency_key()}", prompts.REMINDER + about
    await task.schedule(name, "assistant", text, at=at, time_zone=task.tags.get("time_zone", "UTC"))
    return "The reminder is set."


@actions.tool
async def request_refund(context: RunContext[Task], order_id: int) -> dict[str, str]:
    """Asks the staff to refund an order that was shipped."""
    for order in await shop.orders(context.deps):
        if order.id == order_id and order.state == "shipped":
            return {"job": await context.deps.start(refund, order)}
    raise ModelRetry("The user has no shipped order with this id. List their orders.")


@worker.task("refund", version=1)
async def refund(task: Task, order: shop.Order) -> None:
    question = f"Refund {order.euros} EUR for order {order.id} ({order.item})?"
    if await task.approve(question, id="refund", to="owner", timeout=timedelta(days=7), default=False):
        await task.step("pay", shop.change, order, "refunded")
        await task.post(prompts.REFUNDED.format(order=order))
    else:
        await task.post(prompts.NOT_REFUNDED.format(order=order))


@actions.tool
async def place_order(context: RunContext[Task], item: str) -> dict[str, str]:
    """Orders an item, and shows the user a link at which to pay."""
    return {"job": await context.deps.start(checkout, item)}


@worker.task("checkout", version=1)
async def checkout(task: Task, item: str) -> None:
    order = await task.step("create", shop.create, task, item, await task.url("paid"))
    await task.part({"type": "data", "name": "payment", "data": {"url": order.pay_url, "euros": order.euros}})
    while webhook := await task.receive("paid", timeout=timedelta(days=1), default=None):
        if shop.has_signed(webhook, order):
            break
    order = await task.step("settle", shop.settle, task, order.id)
    await task.post(prompts.SETTLED.format(order=order))


@actions.tool
async def start_research(context: RunContext[Task], topic: str) -> dict[str, str]:
    """Researches a topic in depth. The report comes later."""
    job = await context.deps.start(
        research, topic, budget={"cost": "0.25"}, if_spent="ask", user_budget_max={"cost": "1.00"}
    )
    return {"job": job}


@dataclass
class Question:
    topic: str
    text: str


@worker.task("research", version=1)
async def research(task: Task, topic: str) -> StoredFile:
    plan = await run(task, planner, prompt=topic, cost=cost)
    results = [result async for result in task.map(study, [Question(topic, text) for text in plan[:30]])]
    if all(result.error for result in results):
        raise Fatal("no sub-agent has answered", user_message="The research has found nothing.")
    report = "".join(f"## {it.input.text}\n\n{it.output or prompts.NO_FINDING}\n\n" for it in results)
    await task.post(prompts.RESEARCHED.format(topic=topic, report=report))
    return await task.upload(report, "report.txt")


@worker.task("study", slots=30)
async def study(task: Task, question: Question) -> str:
    return await run(task, writer, prompt=prompts.STUDY.format(question=question), cost=cost)


if __name__ == "__main__":
    worker.run()
