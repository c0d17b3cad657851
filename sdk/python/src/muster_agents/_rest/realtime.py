"""The REST requests for realtime channels, which clients and tasks share.

A *peer* is a client of those channels, such as a browser or an agent.
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any, cast

from .._shared.channels import Peer, Publication
from .._shared.errors import MusterError, Unauthorized
from .._shared.values import Object, without_none
from .api import DELIVERY_UNKNOWN, Api, path_of

# Is called before a message is sent again that may have arrived, if the server would not recognize a duplicate.
# It can raise to prevent that. Without such a function, the request fails with the code `delivery_unknown`.
OnDoubt = Callable[[], None] | None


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


async def _post_message(api: Api, path: str, body: Object, on_doubt: OnDoubt) -> Object:
    try:
        return await api.post_at_most_once(path, body)
    except MusterError as error:
        if error.code != DELIVERY_UNKNOWN or on_doubt is None:
            raise
        on_doubt()
    return cast(Object, await api.request("POST", path, body))


async def publish(
    api: Api, channel: str, data: Any, key: str, on_doubt: OnDoubt, may_have_been_sent: bool = False
) -> Publication:
    """`may_have_been_sent` says that an interrupted try has already used this key."""
    path = _path("channels", channel, "publish")
    async with _explaining_rejection(api):
        try:
            response = await api.request("POST", path, {"data": data, "idempotencyKey": key})
        except MusterError as error:
            if error.code != "not_enabled":
                raise
            # Only a channel that stores its history supports idempotency keys.
            if may_have_been_sent and on_doubt:
                on_doubt()
            response = await _post_message(api, path, {"data": data}, on_doubt)
    return {"seq": response.get("seq")}


async def send_to_peer(
    api: Api, peer: str, data: Any, key: str, on_doubt: OnDoubt, sending_task_id: str | None = None
) -> None:
    """The server uses `sending_task_id` to notice handlers that reply to each other for ever."""
    body = {"data": data, "idempotencyKey": key, **without_none(sendingTaskId=sending_task_id)}
    async with _explaining_rejection(api):
        await _post_message(api, _path("peers", peer, "send"), body, on_doubt)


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
