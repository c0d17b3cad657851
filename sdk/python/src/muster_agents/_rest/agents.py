"""Finds agents and sends them messages, for clients and handlers alike."""

import sys
from typing import Any

from .._deals.statements import message_statement
from .._shared.encoding import to_json
from .._shared.errors import MusterError
from .._shared.marketplace import AgentFilter, DiscoveredAgent
from .._shared.option_names import check_option_names
from .._shared.values import Object
from .api import Api
from .negotiator import Negotiator, is_key_error
from .targets import agent_id

# The protocol version that requires a signature on every message, and the other versions, newest first.
_SIGNED_VERSION = "2.0.0"
_UNSIGNED_VERSIONS = ("1.1.0", "1.0.0")


async def discover(api: Api, capability: str, filter: AgentFilter) -> list[DiscoveredAgent]:
    check_option_names("discover()", filter, AgentFilter.__optional_keys__)

    query = to_json(filter)
    limit = query.pop("limit", None)
    online = query.pop("online", None)
    query |= {"capability": capability, "online_only": online or None}
    found = await api.items("/api/v1/agents/discover", sys.maxsize if limit is None else limit, **query)
    # Remove duplicates, which occur because the server ranks the agents again for each page.
    by_id = {agent["id"]: agent for agent in found}
    return [agent | {"capability": capability} for agent in by_id.values()]


async def send_message(
    api: Api,
    negotiator: Negotiator,
    recipient: str,
    type: str,
    payload: Any,
    key: str,
    sending_task_id: str | None = None,
) -> str:
    if isinstance(payload, str):
        payload = {"text": payload}
    elif payload is None:
        payload = {}

    # A signed text contains the id in lower case.
    recipient_id = (await agent_id(api, recipient)).lower()
    body = {
        "to_agent_id": recipient_id,
        "type": type,
        "payload": payload,
        "dedup_key": key,
    }
    if sending_task_id:
        body["sending_task_id"] = sending_task_id
    try:
        return await _post_message(api, body)
    except MusterError as error:
        if error.code != "invalid_signature":
            raise

    # The server has chosen the highest version that both agents support, which needs a signature.
    try:
        sender, signing_key = await negotiator.signer()
    except MusterError as error:
        if not is_key_error(error):
            raise
        return await _send_unsigned(api, body, error)

    statement = message_statement(sender, recipient_id, type, _SIGNED_VERSION, key, payload)
    signed = {"protocol_version": _SIGNED_VERSION, "signature": signing_key.sign(statement)}
    return await _post_message(api, body | signed)


async def _send_unsigned(api: Api, body: Object, key_error: MusterError) -> str:
    """Sends a message under a protocol version without signatures. Raises `key_error` if the agents share none."""
    for version in _UNSIGNED_VERSIONS:
        try:
            return await _post_message(api, body | {"protocol_version": version})
        except MusterError as error:
            if error.code != "protocol_version_incompatible":
                raise
    raise key_error


async def _post_message(api: Api, body: Object) -> str:
    return str((await api.request("POST", "/api/v1/messages", body))["id"])
