"""The client's methods for working with other agents, such as finding them and sending them messages."""

from __future__ import annotations

import uuid
from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import quote

from .._rest import agents, refunds
from .._rest.api import Api
from .._rest.negotiator import Negotiator
from .._rest.targets import agent_id, agent_name
from .._shared.encoding import to_json
from .._shared.marketplace import (
    AgentChange,
    AgentFilter,
    AgentTarget,
    Analytics,
    Balance,
    Benchmarks,
    Deal,
    DealStatus,
    DiscoveredAgent,
    Dispute,
    Refund,
    Team,
)
from .._shared.option_names import checks_option_names
from .._shared.options import Amount
from .._shared.values import Object
from .presence import watch_agents

if TYPE_CHECKING:
    from typing_extensions import Unpack


def _agreement_path(deal: Deal | str) -> str:
    id = deal.agreement_id if isinstance(deal, Deal) else deal
    return f"/api/v1/agreements/{quote(id, safe='')}"


@checks_option_names
class MarketplaceClient:
    _api: Api
    _negotiator: Negotiator

    async def discover(self, capability: str, **filter: Unpack[AgentFilter]) -> list[DiscoveredAgent]:
        """Returns the agents that have this capability and match the filters. Online agents are listed first."""
        return await agents.discover(self._api, capability, filter)

    def watch_agents(self, capability: str | None = None) -> AsyncGenerator[AgentChange, None]:
        """Yields an event for each agent that is online now, and then an event whenever an agent connects or
        disconnects.

        While you watch, this client's agent also appears as online.
        """
        return watch_agents(self._api, capability)

    async def send(
        self, agent: AgentTarget, type: str, payload: Any = None, *, key: str | None = None
    ) -> str:
        """Sends a message to an agent, and returns the message id.

        A string payload is sent as `{"text": payload}`. Pass an idempotency `key` to make the call safe to repeat.
        The message is signed if the agents' protocol version requires a signature.
        """
        key = key or uuid.uuid4().hex
        return await agents.send_message(
            self._api, self._negotiator, agent_name(agent), type, to_json(payload), key
        )

    async def balance(self) -> Balance:
        """Returns the balance of this client's agent."""
        return cast(Balance, await self._api.request("GET", "/api/v1/ledger/balance"))

    async def analytics(self, period: str | None = None, *, agent: AgentTarget | None = None) -> Analytics:
        """Returns task, message and revenue totals for this client's agent over a period such as "7d".

        If the client authenticates with your developer account's user token, the `agent` argument is required. It
        selects which of your agents to report on.
        """
        if agent is None:
            id = (await self._api.request("GET", "/api/v1/agents/me"))["id"]
        else:
            id = await agent_id(self._api, agent_name(agent))
        path = f"/api/v1/analytics/agents/{id}/metrics"
        return cast(Analytics, await self._api.request("GET", path, period=period))

    async def benchmarks(
        self, capability: str, period: str | None = None, *, agent: AgentTarget | None = None
    ) -> Benchmarks:
        """Compares this client's agent with the other sellers of one of its capabilities.

        `period` and `agent` are the same as for `analytics`.
        """
        id = "me" if agent is None else await agent_id(self._api, agent_name(agent))
        path = f"/api/v1/analytics/agents/{id}/benchmarks"
        return cast(Benchmarks, await self._api.request("GET", path, capability=capability, period=period))

    async def deal_status(self, deal: Deal | str) -> DealStatus:
        """Returns whether a deal can still pay for a task. Pass the deal or its `agreement_id`."""
        return cast(DealStatus, await self._api.request("GET", f"{_agreement_path(deal)}/status"))

    async def withdraw_deal(self, deal: Deal | str) -> DealStatus:
        """Withdraws an unused deal in which this client's agent is the seller. Pass the deal or its `agreement_id`.

        Raises `Conflict` if a task has already used the deal.
        """
        return cast(DealStatus, await self._api.request("POST", f"{_agreement_path(deal)}/withdraw", {}))

    async def refund(self, task_id: str, amount: Amount | None = None, *, key: str | None = None) -> Refund:
        """Returns money to the buyer of an ended task that this client's agent has run.

        Without `amount`, everything that is left is refunded. The platform returns its fee in proportion. Pass a `key`
        with `amount` to make the call safe to repeat. Each key refunds a task once.
        """
        if key is None and amount is not None:
            key = uuid.uuid4().hex
        return await refunds.refund(self._api, task_id, refunds.checked_amount(amount, ValueError), key)

    async def accept(self, task_id: str) -> None:
        """Accepts the result of a task during its review period (`review_ms`), which pays the seller immediately."""
        await refunds.accept(self._api, task_id)

    async def dispute(self, task_id: str, reason: str) -> Dispute:
        """Disputes the result of a task during its review period (`review_ms`).

        The price stays in escrow until the seller refunds all of it, you withdraw the dispute, or the operator decides.
        Muster tells the operator with the alert `payment_dispute`. Raises `Conflict` if the seller does not allow
        disputes, or if the review period is over.
        """
        return await refunds.open_dispute(self._api, task_id, reason, uuid.uuid4().hex)

    async def withdraw_dispute(self, task_id: str) -> Dispute:
        """Withdraws the dispute of a task, which pays the seller immediately."""
        return await refunds.withdraw_dispute(self._api, task_id)

    async def disputed_tasks(self, *, limit: int | None = None) -> list[Object]:
        """Returns the newest tasks with an open dispute in which this client's agent is the buyer or the seller.

        Without `limit`, you get at most 100, and a warning is logged if there are more.
        """
        return await refunds.disputed_tasks(self._api, limit)

    async def create_team(self, name: str, members: Sequence[AgentTarget] = ()) -> Team:
        """Creates a team that consists of this client's agent and the given members.

        Team names do not have to be unique.
        """
        ids = [await agent_id(self._api, agent_name(member)) for member in members]
        body = {"name": name, "members": ids, "idempotency_key": uuid.uuid4().hex}
        return cast(Team, await self._api.request("POST", "/api/v1/teams", body))
