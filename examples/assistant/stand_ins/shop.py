"""A shop's API, with a page for paying. It forgets everything when it stops."""

import asyncio
import hmac
import html
import json
import os
from dataclasses import dataclass
from typing import Any

import httpx
from starlette.background import BackgroundTask
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route

STATE_BEFORE = {
    "paid": "open",
    "cancelled": "open",
    "shipped": "paid",
    "refunded": "shipped",
    "returned": "paid",
}


@dataclass
class Order:
    id: int
    customer: str
    item: str
    state: str
    webhook_url: str = ""
    euros: int = 24

    def shown(self, request: Request) -> dict[str, Any]:
        pay_url = str(request.url_for("pay", id=self.id))
        return {
            "id": self.id,
            "item": self.item,
            "euros": self.euros,
            "state": self.state,
            "pay_url": pay_url,
        }


orders: dict[int, Order] = {}
order_of_key: dict[str, Order] = {}


def add(customer: str, item: str, state: str, webhook_url: str = "") -> Order:
    order = Order(1001 + len(orders), customer, item, state, webhook_url)
    orders[order.id] = order
    return order


def order_of(request: Request) -> Order:
    if request.path_params["id"] not in orders:
        raise HTTPException(404)
    return orders[request.path_params["id"]]


def move(order: Order, state: str) -> None:
    if order.state != STATE_BEFORE[state]:
        print(f"Shop: order {order.id} is {order.state}, and cannot be {state}.", flush=True)
        raise HTTPException(409, f"This order is {order.state}.")
    order.state = state
    print(f"Shop: order {order.id} is {state}.", flush=True)


async def list_orders(request: Request) -> Response:
    customer = request.query_params["customer"]
    own = [order for order in orders.values() if order.customer == customer]
    # Everybody has bought a teapot, so that there is something to refund.
    if not any(order.item == "teapot" for order in own):
        own.append(add(customer, "teapot", "shipped"))
    return JSONResponse([order.shown(request) for order in own])


async def create(request: Request) -> Response:
    body, key = await request.json(), request.headers["idempotency-key"]
    if key not in order_of_key:
        order_of_key[key] = add(body["customer"], body["item"], "open", body["webhook_url"])
    return JSONResponse(order_of_key[key].shown(request))


async def change(request: Request) -> Response:
    body, key = await request.json(), request.headers["idempotency-key"]
    if key not in order_of_key:
        move(order_of(request), body["state"])
        order_of_key[key] = order_of(request)
    return JSONResponse(order_of_key[key].shown(request))


def page(title: str, body: str) -> str:
    return f"""<!doctype html>
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>Mock payment</title>
<style>
  body {{ margin: 20vh 1rem; font: 16px system-ui, sans-serif; text-align: center }}
  button {{ padding: 1em 2em; border: 0; border-radius: 8px; background: #1f6f5c; color: white }}
</style>
<h1>{html.escape(title)}</h1>{body}"""


async def pay(request: Request) -> Response:
    order = order_of(request)
    if request.method == "GET":
        form = f'<form method="post"><button>Pay {order.euros} EUR</button></form>'
        return HTMLResponse(page(f"Your {order.item}", f"<p>This mock payment costs nothing.</p>{form}"))
    move(order, "paid")
    return HTMLResponse(page("Paid", "You can close this tab."), background=BackgroundTask(notify, order))


async def notify(order: Order) -> None:
    """Repeats the webhook for a minute until it is taken, as payment providers do."""
    body = json.dumps({"paid": order.id}).encode()
    signature = hmac.new(os.environ["SHOP_SECRET"].encode(), body, "sha256").hexdigest()
    headers = {"signature": signature, "webhook-id": f"paid-{order.id}"}
    async with httpx.AsyncClient() as client:
        for _ in range(60):
            try:
                response = await client.post(order.webhook_url, content=body, headers=headers)
                # The job was cancelled, so nobody will ship the order.
                if response.status_code in (404, 410) and order.state == "paid":
                    return move(order, "returned")
                response.raise_for_status()
                return
            except httpx.HTTPError:
                await asyncio.sleep(1)


routes = [
    Route("/orders", list_orders),
    Route("/orders", create, methods=["POST"]),
    Route("/orders/{id:int}", change, methods=["POST"]),
    Route("/pay/{id:int}", pay, methods=["GET", "POST"]),
]
