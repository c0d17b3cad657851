//! Settings that choose a node's behaviour. Bounds are in [`muster_protocol::limits`].

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::UserId;
use muster_protocol::limits::rate_limiter::Rate;
use serde::{Deserialize, Serialize};

/// When a producer gets its acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Acknowledge {
    /// When the chunk would survive a power cut.
    #[default]
    Durable,
    /// When the chunk is in memory and on its way to the readers.
    Memory,
}

/// Settings of the ledger, under `[ledger]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LedgerSettings {
    /// Currency label shown with balances; it has no other effect.
    pub currency: String,
    /// Platform fee on funds released to a provider, in hundredths of a percent; at most 10000.
    pub platform_fee_bps: u16,
    /// Whether every priced task must be covered by its client's balance. When false, a client agent that never had an
    /// account here settles elsewhere, and nothing is held.
    pub required: bool,
}

impl Default for LedgerSettings {
    fn default() -> Self {
        Self { currency: "USD".into(), platform_fee_bps: 0, required: false }
    }
}

/// Settings of tasks, under `[tasks]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TaskSettings {
    /// Whether to reject (`capability_mismatch`) a task that asks for a capability its provider has not listed.
    /// Handoffs are always checked.
    pub verify_capabilities: bool,
    /// Deadline of a task or hiring that names its provider but no `deadline_ms`, in milliseconds; 0 for none.
    pub deadline_default_ms: u64,
    /// Whether an agent with a `base_price` gets other owners' tasks only if they offer at least that, in escrow.
    pub require_base_price: bool,
    /// How long an ended task is kept, in milliseconds; 0 for ever. A turn stays as long as its conversation, and a child
    /// while its parent is open.
    pub retention_ms: u64,
}

/// Settings of conversations, under `[conversations]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConversationSettings {
    /// How long a conversation without open tasks is kept after its last turn was sent, in milliseconds; 0 for ever.
    pub retention_ms: u64,
}

/// Settings of work queues, under `[queue]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueueSettings {
    /// How long a disconnected worker keeps its claims, to reconnect to any node, in milliseconds.
    pub grace_ms: u32,
    /// Open queued tasks per owner, and queued group messages per app; further ones are rejected.
    pub open_per_owner_max: u64,
    /// Concurrent claims per agent; it gets no more until one ends. Claims on sockets are counted per node.
    pub claims_per_agent_max: usize,
    /// REST or MCP claims waiting for a task, per credential and node; further ones get 429.
    pub waiting_claims_per_credential_max: usize,
    /// Rate of task offers to one agent.
    pub offers_per_agent: Rate,
}

impl Default for QueueSettings {
    fn default() -> Self {
        Self {
            grace_ms: muster_protocol::tasks::lifecycle::machine::GRACE_MS,
            open_per_owner_max: 100_000,
            claims_per_agent_max: 4_000,
            waiting_claims_per_credential_max: 16,
            offers_per_agent: Rate::per_minute(60),
        }
    }
}

/// Which node of a cluster writes a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamOwner {
    Producer,
    Hash,
}

/// Settings of streams, under `[stream]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StreamSettings {
    /// When a chunk is acknowledged: `durable` or `memory`. In a cluster, readers get only durable chunks either way.
    #[serde(rename = "ack")]
    pub acknowledge: Acknowledge,
    /// Which node of a cluster writes a stream. With `producer` it moves to the node that its chunks arrive at. With `hash`
    /// streams stay spread evenly, which suits a few producers with very many streams.
    pub owner: StreamOwner,
    /// How long a finished stream stays in memory for late joiners, in milliseconds.
    pub finished_replay_ms: u64,
    /// How long a stream without readers and producers stays in memory, in milliseconds. Above half of
    /// `limits.streams_live_max`, unused streams stay for a quarter of this, also finished ones.
    pub idle_unload_ms: u64,
    /// How long the store keeps the chunks of a task that has ended, in milliseconds.
    pub retention_ms: u64,
}

impl Default for StreamSettings {
    fn default() -> Self {
        Self {
            acknowledge: Acknowledge::Durable,
            owner: StreamOwner::Producer,
            finished_replay_ms: 600_000,
            idle_unload_ms: 60_000,
            retention_ms: 86_400_000,
        }
    }
}

/// Who may see figures aggregated over all agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FigureAudience {
    /// Any caller with a credential.
    #[default]
    Everybody,
    /// Users, and agents that have an owner.
    Users,
    Operator,
}

impl FigureAudience {
    /// Whether a principal may see the figures. `owner` is the user who owns the principal's agent.
    #[must_use]
    pub fn admits(self, principal: &Principal, owner: Option<UserId>) -> bool {
        match self {
            Self::Everybody => true,
            Self::Users => principal.user.is_some() || owner.is_some(),
            Self::Operator => false,
        }
    }
}

/// Settings of figures, under `[analytics]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FigureSettings {
    /// Who sees totals over all agents (`analytics:global`): `everybody`, `users` (and their agents) or `operator`.
    pub global: FigureAudience,
    /// Who sees total earnings; same values as `global`.
    pub global_money: FigureAudience,
}

impl Default for FigureSettings {
    fn default() -> Self {
        Self { global: FigureAudience::Everybody, global_money: FigureAudience::Operator }
    }
}
