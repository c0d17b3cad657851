"""For mypy, never run. Each ignored line must be an error, since an unused `type: ignore` is one."""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from typing_extensions import assert_type

from muster_agents import AsyncClient, Client, MapResult, SyncTask, Task, TaskHandle, TaskType, Worker
from muster_agents.testing import TestServer


@dataclass
class Order:
    number: int


@dataclass
class Receipt:
    paid: float


REFUND = TaskType("refund", Order, Receipt)
worker = Worker()


@worker.task("refund")
async def refund(task: Task, order: Order) -> Receipt:
    return Receipt(1)


@worker.task("blocking")
def blocking(task: SyncTask, order: Order) -> Receipt:
    assert_type(task.call(refund, order), Receipt)
    task.call(refund, 7)  # type: ignore[arg-type]
    return task.step("pay", Receipt, 1)


@worker.task("streaming")
async def streaming(task: Task, order: Order) -> AsyncIterator[str]:
    yield "paid"


@worker.task(REFUND, slots=2)
async def shared(task: Task, order: Order) -> Receipt:
    return await refund(task, order)


@worker.task(REFUND)  # type: ignore[arg-type]
async def wrong_input(task: Task, order: Receipt) -> Receipt:
    return order


@worker.task(REFUND)  # type: ignore[arg-type]
async def wrong_output(task: Task, order: Order) -> Order:
    return order


def callers(client: Client, muster: TestServer) -> None:
    assert_type(client.submit(refund, Order(7)).result(), Receipt)
    assert_type(client.submit(blocking, Order(7)).result(), Receipt)
    assert_type(client.submit(streaming, Order(7)).result(), Any)
    assert_type(client.submit(shared, Order(7), deadline_ms=5).retry().result(), Receipt)
    assert_type(client.task("id", REFUND).result(), Receipt)
    assert_type(client.conversation("c").send(Order(7), REFUND, if_busy="reject").result(), Receipt)
    assert_type(muster.run_with_crashes(REFUND, Order(7), user="u").result, Receipt)
    assert_type(TaskType("notify", list[Order], None), TaskType[list[Order], None])
    assert_type(
        TaskType[Order, Receipt | None]("try", Order, Receipt | None), TaskType[Order, Receipt | None]
    )

    client.submit(refund, Receipt(1))  # type: ignore[arg-type]
    client.submit(REFUND, {"number": 7})  # type: ignore[arg-type]
    client.submit(REFUND)  # type: ignore[call-overload]
    client.conversation("c").send("text", REFUND)  # type: ignore[arg-type]
    muster.run(refund, 7)  # type: ignore[arg-type]

    client.submit("refund", deadlin_ms=5)  # type: ignore[call-overload]
    client.submit("refund", deadline_ms="5")  # type: ignore[call-overload]
    client.conversation("c").send("text", if_bussy="reject")  # type: ignore[call-overload]
    client.task("id").retry(form_step=1)  # type: ignore[call-arg]
    muster.run("refund", answer=[True])  # type: ignore[call-overload]


async def operations(task: Task, client: AsyncClient) -> None:
    assert_type(await (await client.submit(REFUND, Order(7))).result(), Receipt)
    assert_type(await task.call(refund, Order(7), tries_max=1), Receipt)
    assert_type(await task.step("refund", refund, task, Order(7)), Receipt)
    async for result in task.map(REFUND, [Order(7)], limit=2):
        assert_type(result, MapResult[Order, Receipt | None])

    await task.call(REFUND, Receipt(1))  # type: ignore[arg-type]
    await task.step("refund", refund, task, 7)  # type: ignore[call-overload]
    task.map(REFUND, [7])  # type: ignore[arg-type]

    await client.submit("refund", deadlin_ms=5)  # type: ignore[call-overload]
    await task.call("refund", conversation="c")  # type: ignore[call-overload]
    task.map("refund", [], limt=2)  # type: ignore[call-overload]


async def parts(task: Task, handle: TaskHandle) -> None:
    await task.part({"type": "reasoning", "text": "Hm."})
    await task.part({"type": "tool_call", "id": "c", "name": "pay", "arguments": {"euros": 1}})
    await task.part({"type": "tool_result", "call": "c", "denied": True})
    for part in handle.parts():
        if part["type"] == "restart":
            assert_type(part["keep_seq"], int)
        elif part["type"] == "file":
            await task.part(part)
            part["text"]  # type: ignore[typeddict-item]

    await task.part({"type": "reasonin", "text": "Hm."})  # type: ignore[dict-item]
    await task.part({"type": "text", "text": 7})  # type: ignore[dict-item]
    await task.part({"type": "file", "url": "data:,"})  # type: ignore[dict-item]
    await task.part({"type": "text", "text": "Hm.", "parnet": "p"})  # type: ignore[dict-item]
    await task.part({"type": "step"})  # type: ignore[dict-item]


@worker.task("untyped")
async def untyped(task: Task, fields: dict[str, Any] | None = None) -> None:
    anything: dict[str, Any] = task.input
    await task.part(anything)
    await task.write(await task.call("other", task.text, **anything))
    handle: TaskHandle = Client().submit("other", 7, priority=task.text, key=None)
    await task.write(handle.result().text)
    assert_type(Client().task("id").result(), Any)
    async for result in task.map("other", [1]):
        await task.write(result.output)
