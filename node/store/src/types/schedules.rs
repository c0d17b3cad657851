//! Declarations and selections of schedules.

use muster_protocol::base::ids::{AgentId, ConversationId, ScheduleId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::conversations::conversation::ConversationOwner;
use muster_protocol::limits::Limit;
use muster_protocol::schedules::schedule::Schedule;

use super::FilesToHold;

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
