//! Storage of schedules. A run of a schedule is recorded by the queue transaction that creates the
//! run's task, and not through this trait.
//!
//! A *schedule* starts a task at given times. To *declare* a schedule is to create or replace it. A
//! `ConversationOwner` is an agent, together with the name of an end user (`external_client`) if
//! the agent acts for one.

use async_trait::async_trait;
use muster_protocol::base::error_code::Refusal;
use muster_protocol::base::ids::{AgentId, ConversationId, ScheduleId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::limits::Limit;
use muster_protocol::schedules::schedule::Schedule;

use super::files::FilesToHold;
use super::{PageRequest, ResultPage, StoreResult};

/// A request to create or replace a schedule.
pub struct ScheduleDeclaration {
    /// The schedule to store if none with this id exists yet.
    pub schedule: Schedule,
    /// If a worker declares the schedule, this is the task that the worker is running. That task
    /// must still be open. Otherwise, a late request could create a schedule after the user's data
    /// had been erased.
    pub declaring_task: Option<TaskId>,
    /// The files that the schedule's task mentions. They replace the files that it held before.
    pub files: FilesToHold,
    pub per_agent: Limit,
    pub per_end_user: Limit,
}

pub struct StoredSchedule {
    pub schedule: Schedule,
    /// The task of the schedule's last run, if that task is still open.
    pub open_task: Option<TaskId>,
}

/// A position in the list of due schedules: a due time and a client.
pub type DueCursor = (Timestamp, AgentId);

#[derive(Clone, Debug)]
pub enum ScheduleSelection {
    One(ScheduleId),
    InConversation(ConversationId),
    OfOwner(ConversationOwner),
}

#[async_trait]
pub trait ScheduleStore: Send + Sync + 'static {
    async fn schedule(&self, id: ScheduleId) -> StoreResult<StoredSchedule>;

    async fn schedules(
        &self,
        owner: ConversationOwner,
        page: PageRequest,
    ) -> StoreResult<ResultPage<Schedule>>;

    /// Returns the ids of up to two of the owner's schedules that have this name, which is enough
    /// to tell whether the name is ambiguous.
    async fn schedules_named(
        &self,
        owner: ConversationOwner,
        name: String,
    ) -> StoreResult<Vec<ScheduleId>>;

    /// Creates a schedule, or applies the declaration to the existing schedule.
    async fn declare_schedule(
        &self,
        declaration: ScheduleDeclaration,
    ) -> StoreResult<Result<Schedule, Refusal>>;

    async fn pause_schedule(
        &self,
        id: ScheduleId,
        is_paused: bool,
        now: Timestamp,
    ) -> StoreResult<Schedule>;

    /// Deletes schedules, and returns their number.
    async fn delete_schedules(
        &self,
        selection: ScheduleSelection,
        now: Timestamp,
    ) -> StoreResult<usize>;

    /// Lists up to `limit` clients with a schedule that has lost a run recently, or has a run that
    /// is long overdue.
    async fn clients_with_failing_schedules(
        &self,
        now: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<AgentId>>;

    /// Lists the due schedules after the cursor, ordered by due time and client.
    async fn due_schedules(
        &self,
        now: Timestamp,
        after: Option<DueCursor>,
        limit: usize,
    ) -> StoreResult<Vec<(DueCursor, StoredSchedule)>>;
}
