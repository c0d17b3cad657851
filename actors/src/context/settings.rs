//! The settings that select how a node behaves. Limits are in [`muster_protocol::limits`].

use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::UserId;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::tasks::record::policy::DEADLINE_MS_DEFAULT;
use serde::{Deserialize, Serialize};

/// When the writer of a chunk receives its acknowledgement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Acknowledge {
    /// After the chunk is stored on disk.
    #[default]
    Durable,
    /// As soon as the chunk is in memory.
    Memory,
}

/// Settings of the ledger, under `[ledger]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LedgerSettings {
    /// The currency label that is shown with balances. The label has no other effect.
    pub currency: String,
    /// The platform fee that is deducted when a provider is paid for a task, in hundredths of a
    /// percent. For example, 250 means 2.5%.
    pub platform_fee_bps: u16,
    /// Whether a buyer must put another owner's price in escrow. Set this to `false` only if the
    /// agents settle their bills outside Muster. A buyer that was never funded can then name a price
    /// that it cannot pay, and any buyer can offer less than an agent's default price.
    pub required: bool,
}

impl Default for LedgerSettings {
    fn default() -> Self {
        Self {
            currency: "USD".into(),
            platform_fee_bps: 0,
            required: true,
        }
    }
}

/// Settings of tasks, under `[tasks]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TaskSettings {
    /// Whether an agent that declares no handlers can receive tasks only for the capabilities that
    /// it lists. With `true`, a task for any other capability is rejected with
    /// `capability_mismatch`. Muster always performs this check for a handoff, and for an agent that
    /// declares handlers, as the workers of Muster's libraries do.
    pub verify_capabilities: bool,
    /// How long a task has to finish if the client does not specify `deadline_ms`. This default
    /// applies only when the client sends the task to a specific agent, or hires that agent. Use 0
    /// for no deadline. A change applies only to new tasks.
    pub deadline_default_ms: u64,
    /// How long a task is stored after it ends, where 0 means forever. A task that is a turn of a
    /// conversation is stored until the conversation is deleted. A child task is not deleted while
    /// its parent is open. With less than a day, a repeated request can create a second task, so
    /// the node and `muster doctor` warn.
    pub retention_ms: u64,
}

impl Default for TaskSettings {
    fn default() -> Self {
        Self {
            verify_capabilities: false,
            deadline_default_ms: DEADLINE_MS_DEFAULT.unsigned_abs(),
            retention_ms: 0,
        }
    }
}

/// Settings of conversations, under `[conversations]`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConversationSettings {
    /// How long a conversation is stored after its last task has ended, where 0 means forever.
    /// A conversation is not deleted while it has open tasks.
    pub retention_ms: u64,
}

/// Settings of work queues, under `[queue]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueueSettings {
    /// How long a disconnected worker has to reconnect before its tasks return to the queue. The
    /// worker can reconnect to any node.
    pub grace_ms: u32,
    /// The maximum number of unfinished tasks that one user's agents can have. Further
    /// tasks are rejected with `limit_reached`. This setting also applies to realtime channels,
    /// where messages can be queued for a group of subscribers. Each app can queue this many
    /// messages. Further messages are rejected with `queue_full`.
    pub open_per_owner_max: u64,
    /// The maximum number of claimed tasks that the workers of one agent can run at once. At the
    /// limit, the agent receives no new tasks. In a cluster, each node applies the limit separately
    /// to the workers that are connected to it.
    pub claims_per_agent_max: usize,
    /// The maximum number of waiting claim requests per credential, on each node. A worker that
    /// uses REST or MCP sends a claim request to get its next task, and the request can wait until
    /// a task is available. Requests above the limit receive status 429.
    pub waiting_claims_per_credential_max: usize,
    /// The rate at which Muster notifies one agent about unclaimed tasks. When no worker claims a
    /// queued task, Muster notifies the online agents that could run the task. Muster skips an
    /// agent that has reached this rate.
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
    /// Controls when the node confirms to a worker that a chunk was received. With `durable`, the
    /// node waits until the chunk is stored. With `memory`, the node acknowledges the chunk before
    /// storing it, so a crash can lose the latest chunks. The node and `muster doctor` warn about
    /// `memory`. In a cluster, readers receive only stored chunks in both modes.
    #[serde(rename = "ack")]
    pub acknowledge: Acknowledge,
    /// Which node of a cluster is responsible for writing a stream to the store. With `producer`,
    /// it is the node to which the worker sends the chunks. With `hash`, Muster distributes streams
    /// evenly across all nodes. Use `hash` if a few workers write very many streams.
    pub owner: StreamOwner,
    /// How long a finished stream stays in memory for readers that join late.
    pub finished_replay_ms: u64,
    /// How long a stream stays in memory while it has no readers or writers. A busy node waits only
    /// a quarter of this time, and also removes finished streams from memory early. A node counts
    /// as busy when the number of streams in its memory exceeds half of `limits.streams_live_max`.
    pub idle_unload_ms: u64,
    /// How long a task's streamed chunks are stored after the task ends. Reading the stream later
    /// fails with `stream_expired`. The task's result remains. If the task has completed without a
    /// result, its streamed text becomes the result.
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

/// Who may see statistics that are aggregated over all agents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AnalyticsAudience {
    /// Any caller with a credential.
    #[default]
    Everybody,
    /// Users, and agents that have an owner.
    Users,
    Operator,
}

impl AnalyticsAudience {
    /// Returns whether a principal may see the statistics. `owner` is the user who owns the
    /// principal's agent.
    #[must_use]
    pub fn includes(self, principal: &Principal, owner: Option<UserId>) -> bool {
        match self {
            Self::Everybody => true,
            Self::Users => principal.user.is_some() || owner.is_some(),
            Self::Operator => false,
        }
    }
}

/// Settings of analytics, under `[analytics]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AnalyticsSettings {
    /// Who can see the totals across all agents on the `analytics:global` topic: `everybody`,
    /// `users` or `operator`. The value `users` includes the agents that belong to users.
    pub global: AnalyticsAudience,
    /// Who can see the total earnings of all agents: `everybody`, `users` or `operator`.
    pub global_money: AnalyticsAudience,
}

impl Default for AnalyticsSettings {
    fn default() -> Self {
        Self {
            global: AnalyticsAudience::Everybody,
            global_money: AnalyticsAudience::Operator,
        }
    }
}
