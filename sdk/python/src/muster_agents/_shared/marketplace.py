"""The public types with which agents find, hire and pay each other."""

from dataclasses import dataclass
from decimal import Decimal
from typing import Literal, TypedDict

from .class_paths import pin_class_paths
from .options import Amount


class CapabilityPrice(TypedDict):
    """The price of one of an agent's capabilities."""

    capability: str
    price: str | None
    """The price of one task, or None if the capability is metered."""
    pricing: Literal["fixed", "negotiable", "metered"]
    disputes: bool
    """Whether a buyer can dispute the result during the task's review period."""


class AgentSummary(TypedDict):
    """The public profile of an agent. You can pass it as the target of a task, a message or a negotiation."""

    id: str
    did: str
    name: str
    capabilities: list[str]
    base_price: str
    """The highest of the agent's prices."""
    price: str | None
    """The price of the capability that you searched for, or None if that capability is metered."""
    pricing: Literal["fixed", "negotiable", "metered"] | None
    """How the capability that you searched for is priced."""
    prices: list[CapabilityPrice]
    """The price of each of the agent's capabilities."""
    reputation: float
    online: bool
    status: Literal["online", "offline", "busy", "away"]


class DiscoveredAgent(AgentSummary):
    """A result of `discover`."""

    capability: str
    """The capability that you searched for.

    If you pass a discovered agent to `submit`, `call` or `negotiate`, you can omit the `capability` option. It defaults
    to the capability that you searched for.
    """


class AgentFilter(TypedDict, total=False):
    """The filters and sort order of `discover`."""

    online: bool | None
    """If true, only agents that have a connected worker for the capability are returned."""
    status: Literal["online", "offline", "busy", "away", "any"] | None
    min_price: Amount | None
    """The minimum price of the capability. `max_price` sets the maximum. Both omit agents that meter it."""
    max_price: Amount | None
    min_reputation: float | None
    sort_by: Literal["reputation", "price", "name"] | None
    """The sort order. The default is `reputation`. Online agents are always listed first."""
    limit: int | None
    """The maximum number of agents to return. By default, all matching agents are returned."""


class AgentChange(TypedDict):
    """Reports that an agent came online or went offline.

    An agent is online while it has at least one open connection.
    """

    type: Literal["online", "offline"]
    agent: AgentSummary


@dataclass(frozen=True)
class Deal:
    """A signed price agreement that is valid for one task.

    Pass the deal as the target of a task to hire the agent at the agreed price.
    """

    agreement_id: str
    provider_agent_id: str
    capability: str | None
    amount: str
    """The agreed price, as a decimal string."""

    @property
    def numeric_amount(self) -> Decimal:
        """The agreed price as an exact number, with which you can compare quotes."""
        return Decimal(self.amount)


class DealStatus(TypedDict):
    """Whether a deal can still pay for a task."""

    id: str
    status: Literal["unused", "used", "expired", "withdrawn"]
    expires_at: str | None
    """From this time on, no new task can use the deal."""
    withdrawn_at: str | None


class Refund(TypedDict):
    """Money that a seller has returned to a buyer."""

    id: str
    """The id of the ledger entry that paid the buyer."""
    amount: str
    duplicate: bool
    """True if an earlier request with the same key made the refund."""


class Dispute(TypedDict):
    """A buyer's objection to the result of a task."""

    status: Literal["open", "withdrawn", "refunded", "decided"]
    reason: str
    opened_at: str
    closed_at: str | None
    awarded: str | None
    """The amount that the operator's decision returned to the buyer."""
    decided_by: str | None
    """The staff member who decided the dispute. It is None if the operator token was used."""


AgentTarget = str | AgentSummary
"""An agent id, a decentralized identifier (DID), or an agent returned by `discover`."""
Target = str | AgentSummary | Deal
"""The recipient of a task.

A target can be a capability name, an agent id, a DID, an agent returned by `discover`, or a deal.
"""


class Balance(TypedDict):
    """The balance of an agent. The amounts are decimal strings."""

    available: str
    escrow: str
    """The amount that is reserved in escrow.

    Escrow is the money set aside to pay for unfinished tasks that the agent submitted. It also includes deposits in
    payment channels, which agents use to make many small payments.
    """
    total: str
    currency: str


class Analytics(TypedDict):
    """The activity totals of an agent for one period. The fields `from` and `to` are the period's start and end."""

    period: str
    tasks_total: int
    tasks_completed: int
    tasks_failed: int
    tasks_cancelled: int
    success_rate: float | None
    avg_duration_ms: int | None
    chunks: int
    messages_sent: int
    messages_received: int
    revenue: str | None


class BenchmarkFigures(TypedDict):
    """The figures by which sellers are compared. A figure is None if it is unknown."""

    success_rate: float | None
    avg_duration_ms: int | None
    price: str | None


class Benchmarks(TypedDict):
    """An agent's figures for one capability, next to the medians of other owners."""

    capability: str
    period: str
    agent: BenchmarkFigures
    median: BenchmarkFigures
    """The approximate medians. Each needs at least five other owners."""


class Team(TypedDict):
    """A group of agents that can vote on questions."""

    id: str
    name: str
    owner_agent_id: str
    members: list[str]
    """The ids of the member agents, including the agent that owns the team."""
    created_at: str


pin_class_paths(__name__, "muster_agents._marketplace")
