//! Storage of the work queues.
//!
//! This module uses the following terms:
//!
//! * A *job* is a queue entry, usually a task.
//! * A *lane* is one queue of jobs that need the same capability. Its jobs are ordered by
//!   *position*.
//! * A *batch* is one transaction that changes many jobs.
//! * A *claim* assigns a job to a worker.
//! * A *holder* is the row to which a node writes its heartbeat. The claims of the node's connected
//!   workers refer to that row.
//!
//! A few methods also use these terms:
//!
//! * A *hiring* is a request that gives one agent a task at that agent's listed price.
//! * A *handoff* is a message that offers a task to another agent.
//! * A *rule* limits the tasks that have certain tags, and a *limit counter* tracks how much of
//!   that limit is used.
//! * An *audience* is the set of agents that may claim a task.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::ids::{AgentId, AppId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::matching::CandidateAgent;
use muster_protocol::realtime::log::ChannelId;
use muster_protocol::tasks::hiring::Hiring;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::queue_record::{Lane, QueueAudience};
use smol_str::SmolStr;

use super::{MessageToStore, PageRequest, ResultPage, StoreResult};

/// The hiring or handoff that created a child task, which is stored together with the child.
pub enum ChildOrigin {
    Hiring(Hiring),
    Handoff(Box<(MessageToStore, Handoff)>),
}

/// A claim whose node is dead.
#[derive(Clone, Copy, Debug)]
pub struct OrphanedClaim {
    pub task: TaskId,
    pub holder_id: u64,
    /// The load that the worker had when its node died.
    pub load: WorkerLoad,
}

/// The work that may be due before a given time.
#[derive(Clone, Debug)]
pub struct DueWork {
    /// The jobs with their due times, earliest first.
    pub jobs: Vec<(TaskId, Timestamp)>,
    /// The earliest time at which one of the rules' limit counters must be checked.
    pub counter_due_at: Option<Timestamp>,
}

/// Task counts of one lane.
#[derive(Clone, Debug)]
pub struct LaneCount {
    /// One of the lane's tasks.
    pub sample: Task,
    /// Tasks that wait for a worker.
    pub waiting: u64,
    /// Tasks scheduled for later.
    pub delayed: u64,
    pub claimed: u64,
    /// When the oldest waiting task began to wait.
    pub oldest_at: Option<Timestamp>,
}

/// A consumer group of a realtime channel (`/v1`). Its messages are queued, so that only one member
/// processes each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ConsumerGroup {
    pub lane: Lane,
    pub channel: ChannelId,
    /// When the group last had a member.
    pub used_at: Timestamp,
}

#[async_trait]
pub trait WorkStore: Send + Sync + 'static {
    /// Stores a new queued task, as `create_task` does for other tasks. Build `job` with
    /// [`Job::new_task`]. `min_position` is a lower bound on the positions in the job's lane.
    /// Returns the job's position if the job is now waiting for a worker.
    async fn queue_task(&self, job: Box<Job>, min_position: i64) -> StoreResult<Option<i64>>;

    /// Locks the rows that a batch affects, lets the `Assigner` of `muster-protocol` decide which
    /// workers get which jobs, and writes the result. The same transaction also ends tasks and
    /// settles payments.
    async fn apply_batch(&self, batch: Arc<Batch>) -> StoreResult<BatchResult>;

    /// Applies a batch that adds one child, and also stores `origin` if the parent accepts the
    /// child.
    async fn apply_batch_with_origin(
        &self,
        batch: Arc<Batch>,
        origin: ChildOrigin,
    ) -> StoreResult<BatchResult>;

    /// Returns the oldest `limit` tasks with an open dispute, each with its client and provider.
    async fn disputed_tasks(&self, limit: usize) -> StoreResult<Vec<(TaskId, [AgentId; 2])>>;
    async fn work_due(&self, before: Timestamp, limit: usize) -> StoreResult<DueWork>;

    /// Returns the tasks that are still claimed by the workers of dead nodes. Also deletes the
    /// heartbeat row (the *holder*) of each dead node that has no claims left.
    ///
    /// A holder counts as dead if its last heartbeat was before `before`. A holder with the node
    /// name `node_name` counts as dead too, because it belongs to an earlier process of the calling
    /// node. The caller's current holder, `own_holder_id`, never counts as dead.
    async fn orphaned_claims(
        &self,
        own_holder_id: u64,
        before: Timestamp,
        node_name: SmolStr,
        limit: usize,
    ) -> StoreResult<Vec<OrphanedClaim>>;

    /// Returns the lowest position of a waiting job in each of `lanes`. Lanes without waiting jobs
    /// are left out.
    ///
    /// Each agent also has its own lane, for the tasks that are addressed to it. Those lanes are
    /// checked only if `include_addressed` is set. They are reported with position 0 if the agent
    /// has pending tasks.
    async fn lowest_positions(
        &self,
        lanes: Vec<Lane>,
        include_addressed: bool,
    ) -> StoreResult<Vec<(Lane, i64)>>;

    /// A page of the lanes that have waiting work.
    async fn lanes_after(&self, after: Lane, limit: usize) -> StoreResult<Vec<Lane>>;

    /// The tasks at the front of a lane.
    async fn front_of(&self, lane: Lane, limit: usize) -> StoreResult<Vec<Task>>;

    /// Counts the jobs that wait at `min_position` or later, up to [`super::COUNTED_MAX`].
    async fn count_waiting(&self, lane: Lane, min_position: i64) -> StoreResult<u64>;

    /// Counts the open jobs of an owner, which is a user, an agent without a user, or an app.
    async fn count_open(&self, owner: [u8; 16]) -> StoreResult<u64>;

    /// Returns the counts for `lanes`, and for the lanes in which `owner` has tasks. Empty lanes
    /// are omitted, and so are the lanes of tasks that are addressed to one agent.
    async fn lane_counts(
        &self,
        owner: [u8; 16],
        lanes: Vec<Lane>,
        page: PageRequest,
    ) -> StoreResult<ResultPage<LaneCount>>;

    /// Reads these agents, with the facts that determine which tasks they may claim.
    async fn candidates(
        &self,
        agents: Vec<AgentId>,
        now: Timestamp,
    ) -> StoreResult<HashMap<AgentId, CandidateAgent>>;

    /// Filters `agents` to those in the audience.
    async fn agents_within(
        &self,
        audience: QueueAudience,
        agents: Vec<AgentId>,
    ) -> StoreResult<Vec<AgentId>>;

    /// Returns the tasks that these agents have claimed, each with its agent and capability. Tasks
    /// that are addressed to one agent are left out.
    async fn claims_of(&self, agents: Vec<AgentId>) -> StoreResult<Vec<(TaskId, AgentId, String)>>;

    /// Returns up to `limit` of the agents that have this capability, whether online or not.
    async fn agents_with_capability(
        &self,
        normalized_capability: String,
        limit: usize,
    ) -> StoreResult<Vec<AgentId>>;

    /// Filters `agents` to those that hold a lease, which is a claim without a socket.
    async fn agents_with_leases(&self, agents: Vec<AgentId>) -> StoreResult<Vec<AgentId>>;

    /// Returns the tasks that an agent has claimed on this socket, each with its attempt number.
    async fn claims_of_socket(
        &self,
        agent: AgentId,
        socket: u64,
    ) -> StoreResult<Vec<(TaskId, u32)>>;

    /// Records that a member has joined its team's channel. Returns `true` the first time.
    async fn record_team_worker(&self, team: TeamId, agent: AgentId) -> StoreResult<bool>;

    /// Lists the tasks of a client, or of a user's agents, that ran out of tries or time and have
    /// not been retried.
    async fn dead_letters(
        &self,
        owner: CredentialOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Task>>;

    /// Records that a consumer group has a member. Fails with `LimitReached` if the group is new
    /// and its app already has `groups_max` groups.
    async fn use_group(
        &self,
        app: AppId,
        group: ConsumerGroup,
        groups_max: usize,
    ) -> StoreResult<()>;

    /// Lists the consumer groups that have had a member since this time.
    async fn groups_since(&self, since: Timestamp) -> StoreResult<Vec<ConsumerGroup>>;
}
