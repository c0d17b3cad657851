"""The client of your shop and its payments. stand_ins/shop.py mocks their API."""

import hmac
import os
from dataclasses import dataclass

import httpx

from muster_agents import Event, Task

api = httpx.AsyncClient(base_url=os.environ["SHOP_URL"])


@dataclass
class Order:
    id: int
    item: str
    euros: int
    state: str
    pay_url: str


async def orders(task: Task) -> list[Order]:
    response = await api.get("orders", params={"customer": task.user})
    return [Order(**fields) for fields in response.raise_for_status().json()]


async def create(task: Task, item: str, webhook_url: str) -> Order:
    key = await task.idempotency_key()
    return await _post("orders", key, customer=task.user, item=item, webhook_url=webhook_url)


async def change(order: Order, state: str) -> Order:
    return await _post(f"orders/{order.id}", f"{order.id}-{state}", state=state)


async def settle(task: Task, id: int) -> Order:
    """Ships a paid order, and cancels an unpaid one. It asks the shop, since a webhook may be lost."""
    [order] = [order for order in await orders(task) if order.id == id]
    state = {"paid": "shipped", "open": "cancelled"}.get(order.state)
    return await change(order, state) if state else order


async def _post(path: str, key: str, **body: str | None) -> Order:
    # The shop acts once for a key, even if a worker dies or a user asks twice.
    response = await api.post(path, json=body, headers={"Idempotency-Key": key})
    return Order(**response.raise_for_status().json())


def has_signed(webhook: Event, order: Order) -> bool:
    expected = hmac.new(os.environ["SHOP_SECRET"].encode(), webhook.raw, "sha256").hexdigest()
    is_signed = hmac.compare_digest(expected.encode(), webhook.headers.get("signature", "").encode())
    return is_signed and webhook.body == {"paid": order.id}
