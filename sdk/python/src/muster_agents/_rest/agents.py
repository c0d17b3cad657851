"""Finds agents and sends them messages, for clients and handlers alike."""

import sys
from typing import Any

from .._shared.encoding import to_json
from .._shared.errors import InvalidRequest
from .._shared.marketplace import AgentFilter, DiscoveredAgent
from .api import Api
from .targets import agent_id


async def discover(api: Api, capability: str, filter: AgentFilter) -> list[DiscoveredAgent]:
    # The server would ignore a misspelled filter, and find agents that the caller has meant to exclude.
    if unknown := sorted(filter.keys() - AgentFilter.__optional_keys__):
        raise InvalidRequest(
            f"{unknown[0]!r} is not a filter of discover(): see AgentFilter for the valid names",
            "invalid_payload",
        )
    query = to_json(filter)
    limit, online = query.pop("limit", None), query.pop("online", None)
    query |= {"capability": capability, "online_only": online or None}
    found = await api.items("/api/v1/agents/discover", sys.maxsize if limit is None else limit, **query)
    # Each page is ranked anew, so an agent can be on two. A `status` overrides `online_only` on the server.
    by_id = {agent["id"]: agent for agent in found if agent["online"] or not online}
    return [agent | {"capability": capability} for agent in by_id.values()]


async def send_message(api: Api, recipient: str, type: str, payload: Any, key: str) -> str:
    body = {
        "to_agent_id": await agent_id(api, recipient),
        "type": type,
        "payload": {"text": payload} if isinstance(payload, str) else {} if payload is None else payload,
        "dedup_key": key,
    }
    return str((await api.request("POST", "/api/v1/messages", body))["id"])
