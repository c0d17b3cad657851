"""Reports when an agent comes online or goes offline.

An agent can have several connections, and the server's `agents:discovery` channel reports each of them
separately. This module reports a change only when an agent's first connection opens or its last one closes.
"""

import asyncio
from collections.abc import AsyncGenerator
from typing import cast

from .._rest.api import Api
from .._rest.channel import Channel
from .._shared.marketplace import AgentChange, AgentSummary
from .._shared.values import Object, without_none

_FIELDS = ("did", "name", "capabilities", "base_price", "reputation", "status")


class Presence:
    def __init__(self, capability: str | None) -> None:
        self._capability = capability
        # Maps the id of each online agent to its connections. The inner dict maps a connection's `phx_ref` to
        # its Phoenix presence metadata.
        self._online: dict[str, dict[str, Object]] = {}

    def apply(self, event: str, payload: Object) -> list[AgentChange]:
        """Returns the changes that an event causes.

        Each time the socket joins the channel, the server sends the full state. Comparing it with the
        previous state shows what changed while the socket was disconnected.
        """
        if event == "presence_state":
            after = {id: _metas(payload, id) for id in (*self._online, *payload)}
        elif event == "presence_diff":
            joins = payload["joins"]
            leaves = payload["leaves"]
            after = {id: self._online.get(id, {}) | _metas(joins, id) for id in (*joins, *leaves)}
            for id in leaves:
                for reference in _metas(leaves, id):
                    after[id].pop(reference, None)
        else:
            return []

        changes = []
        for id, metas in after.items():
            before = self._online.pop(id, {})
            if metas:
                self._online[id] = metas
            if bool(metas) != bool(before):
                latest_meta = list((metas or before).values())[-1]
                changes.append(self._change(id, latest_meta, bool(metas)))
        return changes

    def _change(self, id: str, meta: Object, is_online: bool) -> AgentChange:
        agent = {"id": id, "online": is_online, **{name: meta.get(name) for name in _FIELDS}}
        agent |= without_none(capability=self._capability, status=None if is_online else "offline")
        agent |= _prices(meta, self._capability)
        return {"type": "online" if is_online else "offline", "agent": cast(AgentSummary, agent)}


def _prices(meta: Object, capability: str | None) -> Object:
    """Returns an agent's prices as `discover` reports them.

    Presence lists only the capabilities that do not cost a fixed `base_price`.
    """
    special_prices = {listed["capability"]: listed for listed in meta.get("prices", ())}
    fields: Object = {"price": None, "pricing": None, "prices": []}
    for name in meta.get("capabilities", ()):
        ordinary = {
            "capability": name,
            "price": meta.get("base_price"),
            "pricing": "fixed",
            "disputes": False,
        }
        listed = special_prices.get(name, ordinary)
        fields["prices"].append(listed)
        if capability is not None and name.strip().lower() == capability.strip().lower():
            fields |= {"price": listed["price"], "pricing": listed["pricing"]}
    return fields


def _metas(entries: Object, id: str) -> dict[str, Object]:
    return {meta["phx_ref"]: meta for meta in entries.get(id, {}).get("metas", ())}


async def watch_agents(api: Api, capability: str | None) -> AsyncGenerator[AgentChange, None]:
    presence = Presence(capability)
    changes: asyncio.Queue[AgentChange | None] = asyncio.Queue()

    def on_event(event: str, payload: Object) -> None:
        for change in presence.apply(event, payload):
            changes.put_nowait(change)

    join_parameters = {} if capability is None else {"presence": {"capability": capability}}
    running = asyncio.create_task(
        Channel(api, "/socket", "agents:discovery", join_parameters).run(None, on_event)
    )
    running.add_done_callback(lambda _: changes.put_nowait(None))

    try:
        while change := await changes.get():
            yield change
        # The channel ends only with an error.
        await running
    finally:
        running.cancel()
        await asyncio.wait([running])
