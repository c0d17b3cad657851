"""The REST requests for realtime channels, which clients and tasks share.

A *peer* is a client of those channels, such as a browser or an agent.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from .._shared.channels import Peer, Publication
from .._shared.errors import Unauthorized
from .._shared.values import Object, without_none
from .api import Api, path_of


def _path(collection: str, name: str, action: str) -> str:
    return f"{path_of(collection, name).removeprefix('/api')}/{action}"


def peer_of(listed: Object) -> Peer:
    return {"id": listed["peerId"], "metadata": listed.get("metadata") or {}}


async def unbound_error(api: Api) -> Unauthorized:
    """Returns the error for an agent without an app, or raises the error for an invalid key.

    The channels give the same response in both cases.
    """
    agent = await api.request("GET", "/api/v1/agents/me")
    return Unauthorized(
        "this agent cannot use channels. Channels belong to apps, and the agent is not linked to an app. "
        f"To link the agent, run `muster app bind APP {agent['id']}`, and use a key that has the `write` scope",
        "unauthorized",
    )


@asynccontextmanager
async def _explaining_rejection(api: Api) -> AsyncIterator[None]:
    try:
        yield
    except Unauthorized as error:
        if error.code != "unauthorized":
            raise
        raise await unbound_error(api) from error


async def publish(api: Api, channel: str, data: Any, key: str) -> Publication:
    body = {"data": data, "idempotencyKey": key}
    async with _explaining_rejection(api):
        response = await api.request("POST", _path("channels", channel, "publish"), body)
    return {"seq": response.get("seq")}


async def send_to_peer(api: Api, peer: str, data: Any, key: str, sending_task_id: str | None = None) -> None:
    """The server uses `sending_task_id` to notice handlers that reply to each other for ever."""
    body = {"data": data, "idempotencyKey": key, **without_none(sendingTaskId=sending_task_id)}
    async with _explaining_rejection(api):
        await api.request("POST", _path("peers", peer, "send"), body)


async def peers(api: Api, channel: str) -> list[Peer]:
    path = _path("channels", channel, "peers")
    found: list[Peer] = []
    after = None
    async with _explaining_rejection(api):
        while True:
            page = await api.request("GET", path, after=after)
            found.extend(peer_of(listed) for listed in page["peers"])
            after = page.get("next")
            if after is None:
                return found
