"""The client's methods for dealing with other agents."""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Any, cast

from .._rest import agents
from .._rest.api import Api
from .._rest.targets import agent_id, agent_name
from .._shared.encoding import to_json
from .._shared.marketplace import (
    AgentChange,
    AgentFilter,
    AgentTarget,
    Analytics,
    Balance,
    DiscoveredAgent,
    Team,
)
from .presence import watch_agents

if TYPE_CHECKING:
    from typing_extensions import Unpack


class MarketplaceClient:
    _api: Api

    async def discover(self, capability: str, **filter: Unpack[AgentFilter]) -> list[DiscoveredAgent]:
        """Finds the agents that have this capability and match the filter. Those that are online come first."""
        return await agents.discover(self._api, capability, filter)

    def watch_agents(self, capability: str | None = None) -> AsyncGenerator[AgentChange, None]:
        """Yields the agents that are online, and then each that comes or goes. The watcher counts as online too."""
        return watch_agents(self._api, capability)

    async def send(
        self, agent: AgentTarget, type: str, payload: Any = None, *, key: str | None = None
    ) -> str:
        """Sends an agent a message, and returns its id. With a `key` it is safe to repeat.

        A string is sent as `{"text": payload}`.
        """
        key = key or uuid.uuid4().hex
        return await agents.send_message(self._api, agent_name(agent), type, to_json(payload), key)

    async def balance(self) -> Balance:
        """Returns the balance of this client's agent."""
        return cast(Balance, await self._api.request("GET", "/api/v1/ledger/balance"))

    async def analytics(self, period: str | None = None, *, agent: AgentTarget | None = None) -> Analytics:
        """Returns the totals of this client's agent over a period such as "7d". An owner's token names the `agent`."""
        if agent is None:
            id = (await self._api.request("GET", "/api/v1/agents/me"))["id"]
        else:
            id = await agent_id(self._api, agent_name(agent))
        path = f"/api/v1/analytics/agents/{id}/metrics"
        return cast(Analytics, await self._api.request("GET", path, period=period))

    async def create_team(self, name: str, members: Sequence[AgentTarget] = ()) -> Team:
        """Creates a team of this client's agent and these members, even if another team has that name."""
        ids = [await agent_id(self._api, agent_name(member)) for member in members]
        body = {"name": name, "members": ids, "idempotency_key": uuid.uuid4().hex}
        return cast(Team, await self._api.request("POST", "/api/v1/teams", body))
