//! Storage of schedules. A batch of the queues stores their firings.

use async_trait::async_trait;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, ConversationId, ScheduleId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::limits::Limit;
use muster_protocol::schedules::schedule::Schedule;

use super::{Page, PageRequest, StoreResult};

pub struct Declaration {
    /// The schedule as it is if it is new.
    pub schedule: Schedule,
    /// The task whose worker declares it. It must still be open, or the schedule could outlive an
    /// erasure.
    pub by: Option<TaskId>,
    pub per_agent: Limit,
    pub per_end_user: Limit,
}

pub struct StoredSchedule {
    pub schedule: Schedule,
    /// The task of its last run, unless that has ended.
    pub open_task: Option<TaskId>,
}

/// A place among the due schedules: a time and a client.
pub type DueCursor = (Timestamp, AgentId);

#[derive(Clone, Debug)]
pub enum ScheduleSelection {
    One(ScheduleId),
    InConversation(ConversationId),
    Of(ConversationOwner),
}

#[async_trait]
pub trait ScheduleStore: Send + Sync + 'static {
    async fn schedule(&self, id: ScheduleId) -> StoreResult<StoredSchedule>;

    async fn schedules(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<Page<Schedule>>;

    /// Creates a schedule, or lets the stored one take over the declaration.
    async fn declare_schedule(
        &self,
        declaration: Declaration,
    ) -> StoreResult<Result<Schedule, Refusal>>;

    async fn pause_schedule(
        &self,
        id: ScheduleId,
        is_paused: bool,
        now: Timestamp,
    ) -> StoreResult<Schedule>;

    /// Returns how many there were.
    async fn delete_schedules(&self, selection: ScheduleSelection) -> StoreResult<usize>;

    /// Those that are due, by time and client, from after the cursor.
    async fn due_schedules(
        &self,
        now: Timestamp,
        after: Option<DueCursor>,
        limit: usize,
    ) -> StoreResult<Vec<(DueCursor, StoredSchedule)>>;
}
