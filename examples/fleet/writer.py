"""Sells articles at a negotiated price, and pictures by the piece."""

from fake_models import model, render

from muster_agents import Task, Worker

worker = Worker()


@worker.task("write", price="4", floor="2.50")
async def write(task: Task) -> None:
    async for token in model(task.text):
        await task.write(token)


@worker.task("draw")
async def draw(task: Task) -> None:
    for subject in task.input:
        await task.charge("0.10")
        await task.file(await task.step("draw", render, subject), f"{subject}.svg")


@worker.on("vote")
async def ballot(task: Task) -> str:
    return "yes"


if __name__ == "__main__":
    worker.run()
