"""Buys an article, its pictures and a review from other owners' agents, and lets the team vote on it."""

from typing import Any

from muster_agents import Task, Worker

ARCHIVIST = "did:web:archivist"
# A hard deadline also ends an order whose seller waits for an answer from the user.
DEADLINE: dict[str, Any] = {"deadline_ms": 600_000, "hard_deadline": True}
worker = Worker()


@worker.task("plan")
async def plan(task: Task) -> str:
    writer, *_ = await task.discover("write", max_price="5", min_reputation=2)
    deal = await task.negotiate(writer, offer="2", limit="3", timeout=300)
    await task.publish("runs/progress", {"topic": task.text, "agreed": deal.amount})
    draft = await task.call(deal, task.text, stream=True, **DEADLINE)
    await task.call(writer, ["map", "chart"], capability="draw", up_to="1", stream=True, **DEADLINE)
    review = await task.call(ARCHIVIST, draft, price="0.50")
    if await task.vote("desk", f"Publish? {review}", ["yes", "no"], timeout=600) != "yes":
        return f"Not published. {review}"
    await task.send(ARCHIVIST, "published", {"text": draft})
    return f"Published. {review}"


if __name__ == "__main__":
    worker.run()
