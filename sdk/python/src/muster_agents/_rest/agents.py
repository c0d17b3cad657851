"""Finds agents and sends them messages, for clients and handlers alike."""

import sys
from typing import Any

from .._shared.encoding import to_json
from .._shared.errors import InvalidRequest
from .._shared.marketplace import AgentFilter, DiscoveredAgent
from .api import Api
from .targets import agent_id


async def discover(api: Api, capability: str, filter: AgentFilter) -> list[DiscoveredAgent]:
    # Reject a misspelled filter here. The server would ignore it, and would return agents that the caller
    # meant to exclude.
    if unknown := sorted(filter.keys() - AgentFilter.__optional_keys__):
        raise InvalidRequest(
            f"{unknown[0]!r} is not a filter of discover(): see AgentFilter for the valid names",
            "invalid_payload",
        )

    query = to_json(filter)
    limit = query.pop("limit", None)
    online = query.pop("online", None)
    query |= {"capability": capability, "online_only": online or None}
    found = await api.items("/api/v1/agents/discover", sys.maxsize if limit is None else limit, **query)
    # Remove duplicates, which occur because the server ranks the agents again for each page. Also apply the
    # `online` filter here, because the server ignores `online_only` if `status` is set.
    by_id = {agent["id"]: agent for agent in found if agent["online"] or not online}
    return [agent | {"capability": capability} for agent in by_id.values()]


async def send_message(
    api: Api, recipient: str, type: str, payload: Any, key: str, sending_task_id: str | None = None
) -> str:
    if isinstance(payload, str):
        payload = {"text": payload}
    elif payload is None:
        payload = {}

    body = {
        "to_agent_id": await agent_id(api, recipient),
        "type": type,
        "payload": payload,
        "dedup_key": key,
    }
    if sending_task_id:
        body["sending_task_id"] = sending_task_id
    return str((await api.request("POST", "/api/v1/messages", body))["id"])
