//! Storage of work queues.

use std::collections::HashMap;
use std::sync::Arc;

use async_trait::async_trait;
use muster_protocol::agents::account::Owner;
use muster_protocol::base::ids::{AgentId, AppId, TaskId, TeamId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::Handoff;
use muster_protocol::queues::batch::{Batch, BatchResult};
use muster_protocol::queues::matching::Candidate;
use muster_protocol::realtime::log::ChannelId;
use muster_protocol::tasks::hiring::Hiring;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::suspects::Load;
use muster_protocol::tasks::record::Task;
use muster_protocol::tasks::record::terms::{Lane, QueueAudience};
use smol_str::SmolStr;

use super::{NewMessage, Page, PageRequest, StoreResult};

/// What is stored together with a child that was not created by a plain request.
pub enum ChildOrigin {
    Hiring(Hiring),
    Handoff(Box<(NewMessage, Handoff)>),
}

/// A claim whose node is dead.
#[derive(Clone, Copy, Debug)]
pub struct Orphan {
    pub task: TaskId,
    pub holder: u64,
    /// What the claim's socket held.
    pub load: Load,
}

/// What may be due before a time, and when.
#[derive(Clone, Debug)]
pub struct DueWork {
    /// Earliest first.
    pub jobs: Vec<(TaskId, Timestamp)>,
    /// The first of the rules' allowances.
    pub allowance_at: Option<Timestamp>,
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

/// A group at `/v1` whose messages are queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct WorkGroup {
    pub lane: Lane,
    pub channel: ChannelId,
    /// When the group last had a member.
    pub used_at: Timestamp,
}

#[async_trait]
pub trait WorkStore: Send + Sync + 'static {
    /// Like `create_task`, for [`Job::new_task`]. Returns the task's position if it waits for a
    /// worker. No job of its lane waits below position `floor`.
    async fn queue_task(&self, job: Box<Job>, floor: i64) -> StoreResult<Option<i64>>;

    /// Locks what a batch concerns, has `muster-protocol`'s assigner decide, and writes the result.
    /// Tasks end and payments settle in the same transaction.
    async fn apply_batch(&self, batch: Arc<Batch>) -> StoreResult<BatchResult>;

    /// Applies a batch that adds one child, and stores the origin if the parent accepts that child.
    async fn apply_batch_with_origin(
        &self,
        batch: Arc<Batch>,
        origin: ChildOrigin,
    ) -> StoreResult<BatchResult>;

    async fn work_due(&self, before: Timestamp, limit: usize) -> StoreResult<DueWork>;

    /// Claims of other holders that were last seen before `before` or share `name`. Deletes those
    /// without claims.
    async fn orphans(
        &self,
        me: u64,
        before: Timestamp,
        name: SmolStr,
        limit: usize,
    ) -> StoreResult<Vec<Orphan>>;

    /// The lowest position of each of `lanes` that has waiting work. With `named`, also returns 0
    /// for providers with pending tasks.
    async fn lowest_positions(
        &self,
        lanes: Vec<Lane>,
        named: bool,
    ) -> StoreResult<Vec<(Lane, i64)>>;

    /// A page of the lanes that have waiting work.
    async fn lanes_after(&self, after: Lane, limit: usize) -> StoreResult<Vec<Lane>>;

    /// The tasks at the front of a lane.
    async fn front_of(&self, lane: Lane, limit: usize) -> StoreResult<Vec<Task>>;

    /// Jobs that wait from position `floor` on. Capped at [`super::COUNTED_MAX`].
    async fn count_waiting(&self, lane: Lane, floor: i64) -> StoreResult<u64>;

    /// How much open work a user, an agent without an owner or an app has.
    async fn count_open(&self, owner: [u8; 16]) -> StoreResult<u64>;

    /// Counts for `lanes` and for the lanes where `owner` has work. Empty lanes, and those of named
    /// providers, are omitted.
    async fn lane_counts(
        &self,
        owner: [u8; 16],
        lanes: Vec<Lane>,
        page: PageRequest,
    ) -> StoreResult<Page<LaneCount>>;

    async fn candidates(
        &self,
        agents: Vec<AgentId>,
        now: Timestamp,
    ) -> StoreResult<HashMap<AgentId, Candidate>>;

    /// Filters `agents` to those in the audience.
    async fn agents_within(
        &self,
        audience: QueueAudience,
        agents: Vec<AgentId>,
    ) -> StoreResult<Vec<AgentId>>;

    /// The claims of these agents on tasks that name no provider, each with its capability.
    async fn claims_of(&self, agents: Vec<AgentId>) -> StoreResult<Vec<(TaskId, AgentId, String)>>;

    /// Records that a member has joined its team's channel. Returns `true` the first time.
    async fn note_team_worker(&self, team: TeamId, agent: AgentId) -> StoreResult<bool>;

    /// Tasks of a client, or of a user's agents, that ran out of tries or time and were not
    /// retried.
    async fn dead_letters(&self, of: Owner, page: PageRequest) -> StoreResult<Page<Task>>;

    /// Records that a group has a member. `LimitReached`: the group is new, and its app has
    /// `groups_max`.
    async fn use_group(&self, app: AppId, group: WorkGroup, groups_max: usize) -> StoreResult<()>;

    /// Groups that had a member since a time.
    async fn groups_since(&self, since: Timestamp) -> StoreResult<Vec<WorkGroup>>;
}
