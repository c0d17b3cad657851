"""The records with which agents find, hire and pay each other."""

from dataclasses import dataclass
from typing import Literal, TypedDict

from .class_paths import pin_class_paths
from .options import Amount


class AgentSummary(TypedDict):
    """An agent as others see it. It can be the target of a task, a message or a negotiation."""

    id: str
    did: str
    name: str
    capabilities: list[str]
    base_price: str
    """The highest price of its handlers, unless its owner has set another."""
    reputation: float
    online: bool
    status: Literal["online", "offline", "busy", "away"]


class DiscoveredAgent(AgentSummary):
    """A result of `discover`."""

    capability: str
    """The capability that was searched for. Tasks and negotiations with this agent use it by default."""


class AgentFilter(TypedDict, total=False):
    """Selects and orders the results of `discover`."""

    online: bool | None
    """If true, only connected agents are found."""
    status: Literal["online", "offline", "busy", "away", "any"] | None
    min_price: Amount | None
    """It is compared with the agent's `base_price`, as is `max_price`."""
    max_price: Amount | None
    min_reputation: float | None
    sort_by: Literal["reputation", "price", "name"] | None
    """Default: `reputation`. Agents that are online always come first."""
    limit: int | None
    """The most results to return. Default: all."""


class AgentChange(TypedDict):
    """Says that an agent's first connection has opened, or that its last one has closed."""

    type: Literal["online", "offline"]
    agent: AgentSummary


@dataclass(frozen=True)
class Deal:
    """A signed agreement. Make it the target of one task, which then goes to its provider at its price."""

    agreement_id: str
    provider_agent_id: str
    capability: str | None
    amount: str
    """The agreed price, as a decimal string."""


AgentTarget = str | AgentSummary
"""An agent's id or DID, or a discovered agent."""
Target = str | AgentSummary | Deal
"""Who gets a task: a capability, an agent's id or DID, a discovered agent, or the provider of a deal."""


class Balance(TypedDict):
    """An agent's money, as decimal strings."""

    available: str
    escrow: str
    """What is held until the agent's open tasks end."""
    total: str
    currency: str


class Analytics(TypedDict):
    """An agent's totals over a period. The keys `from` and `to` have that period's times."""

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


class Team(TypedDict):
    """Agents that vote together."""

    id: str
    name: str
    owner_agent_id: str
    members: list[str]
    """The ids of its agents, including its owner."""
    created_at: str


pin_class_paths(__name__, "muster_agents._marketplace")
