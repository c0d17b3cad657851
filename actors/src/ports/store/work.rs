//! Storage of work queues.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::account::Owner;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, AppId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::{ChannelId, GroupMessage};
use muster_protocol::tasks::queues::Lane;
use muster_protocol::tasks::queues::board::{Scan, Scanned};
use muster_protocol::tasks::queues::event::{Event, Worker};
use muster_protocol::tasks::queues::job::Job;
use muster_protocol::tasks::queues::matching::{Candidate, WorkFilter};
use muster_protocol::tasks::queues::terms::QueueAudience;
use muster_protocol::tasks::task::Task;
use smol_str::SmolStr;

use super::{Page, PageRequest, StoreResult};

/// A worker with free slots.
#[derive(Clone, Debug)]
pub struct Taker {
    pub worker: Worker,
    /// The lease that it asks for.
    pub lease_ms: Option<i64>,
    pub wishes: Arc<WorkFilter>,
    pub free: usize,
}

/// All that a node has for the queues at one moment: one transaction.
#[derive(Clone, Debug, Default)]
pub struct Round {
    pub now: Timestamp,
    pub chance: u8,
    /// The holder that shows that it lives, and its node's name.
    pub beat: Option<(u64, SmolStr)>,
    /// What happens to work that is named, in this order.
    pub events: Vec<(TaskId, Event)>,
    /// Where to claim afterwards.
    pub scans: Vec<Scan>,
    pub takers: HashMap<u64, Taker>,
    /// Claims that the sockets of these agents have at this node. Of other agents the store counts.
    pub held: HashMap<AgentId, usize>,
    /// Claims of one agent.
    pub claims_max: usize,
    pub messages: Vec<GroupMessage>,
}

/// The result of a [`Round`].
#[derive(Clone, Debug, Default)]
pub struct RoundResult {
    /// For each event the newest attempt behind it, or its refusal.
    pub answers: Vec<Result<u32, Refusal>>,
    /// For each scan what it found; none where no slot was left.
    pub scanned: Vec<Option<Scanned>>,
    /// Which taker got what.
    pub claimed: Vec<(u64, TaskId)>,
    /// What was named or changed, as it is now.
    pub jobs: HashMap<TaskId, Arc<Job>>,
    /// The lowest turn of what has come to wait, by lane.
    pub queued: HashMap<Lane, i64>,
}

/// How a lane stands.
#[derive(Clone, Debug)]
pub struct LaneCount {
    /// One of its tasks.
    pub sample: Task,
    /// Tasks that wait for a worker.
    pub waiting: u64,
    /// That wait for their time.
    pub delayed: u64,
    pub claimed: u64,
    /// Since when the oldest waits for a worker.
    pub oldest_at: Option<Timestamp>,
}

/// A group at `/v1` whose messages are queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WorkGroup {
    pub lane: Lane,
    pub channel: ChannelId,
    /// When it last had a member.
    pub used_at: Timestamp,
}

#[async_trait]
pub trait WorkStore: Send + Sync + 'static {
    /// As `create_task`; gives the task's turn if it waits for a worker.
    async fn queue_task(&self, task: Task) -> StoreResult<Option<i64>>;

    /// Plays a round. Tasks end and money moves in the same transaction.
    async fn play(&self, round: Arc<Round>) -> StoreResult<RoundResult>;

    /// Work that may be due before a time, and when; earliest first.
    async fn work_due(&self, before: Timestamp, limit: usize) -> StoreResult<Vec<(TaskId, Timestamp)>>;

    /// Claims of other holders that were last seen before a time or have this name. Those that have none are forgotten.
    async fn orphans(
        &self,
        me: u64,
        before: Timestamp,
        name: SmolStr,
        limit: usize,
    ) -> StoreResult<Vec<(TaskId, u64)>>;

    /// The lowest turn of each of these lanes where something waits. With `named` also 0 for providers with pending
    /// tasks.
    async fn lowest_turns(&self, lanes: Vec<Lane>, named: bool) -> StoreResult<Vec<(Lane, i64)>>;

    /// Lanes behind this one in which something waits.
    async fn lanes_after(&self, after: Lane, limit: usize) -> StoreResult<Vec<Lane>>;

    /// The tasks at the front of a lane.
    async fn front_of(&self, lane: Lane, limit: usize) -> StoreResult<Vec<Task>>;

    /// How many wait in a lane, up to [`super::COUNTED_MAX`].
    async fn count_waiting(&self, lane: Lane) -> StoreResult<u64>;

    /// How much open work a user, an agent without an owner or an app has.
    async fn count_open(&self, owner: [u8; 16]) -> StoreResult<u64>;

    /// These lanes and those in which an owner has work, unless they are empty.
    async fn lane_counts(&self, owner: [u8; 16], lanes: Vec<Lane>) -> StoreResult<Vec<LaneCount>>;

    async fn candidates(
        &self,
        agents: Vec<AgentId>,
        now: Timestamp,
    ) -> StoreResult<HashMap<AgentId, Candidate>>;

    /// Those of these agents that are in a circle.
    async fn agents_within(&self, circle: QueueAudience, agents: Vec<AgentId>) -> StoreResult<Vec<AgentId>>;

    /// The claims of these agents on tasks that name no provider, each with its capability.
    async fn claims_of(&self, agents: Vec<AgentId>) -> StoreResult<Vec<(TaskId, AgentId, String)>>;

    /// Notes that a member has joined its team's channel; whether for the first time.
    async fn note_team_worker(&self, team: TeamId, agent: AgentId) -> StoreResult<bool>;

    /// Tasks of a client, or of a user's agents, that ran out of tries or time and were not retried.
    async fn dead_letters(&self, of: Owner, page: PageRequest) -> StoreResult<Page<Task>>;

    /// Notes that a group has a member. Limit reached: it is new, and its app has `groups_max`.
    async fn use_group(&self, app: AppId, group: WorkGroup, groups_max: usize) -> StoreResult<()>;

    /// Groups that had a member since a time.
    async fn groups_since(&self, since: Timestamp) -> StoreResult<Vec<WorkGroup>>;
}
