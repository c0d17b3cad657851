//! In a *takeover*, an agent claims a task from a queue that several owners share, and receives the
//! task's step records or checkpoint. If an agent of another owner wrote them, they may contain that
//! owner's secrets.

use super::Job;
use crate::base::ids::AgentId;
use crate::base::time::Timestamp;
use crate::tasks::record::queue_record::{QueueAudience, QueueRecord};
use crate::tasks::record::warnings::TaskWarning;

/// Where the step records come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Takeover {
    /// The agent that ran the previous attempt.
    FromAgent(AgentId),
    /// The tasks that this task retries.
    FromRetriedTasks,
}

impl Takeover {
    /// Call this before `agent` is added to the record's workers.
    pub(super) fn of_claim(record: &QueueRecord, agent: AgentId) -> Option<Self> {
        let is_shared = matches!(
            record.options.audience,
            QueueAudience::Anybody | QueueAudience::Team(_)
        );
        if !is_shared {
            return None;
        }

        match record.recent_workers.first() {
            Some(previous) if *previous == agent => None,
            Some(previous) => Some(Self::FromAgent(*previous)),
            // A retry inherits step records, but no checkpoint.
            None => record.replay.as_ref().map(|_| Self::FromRetriedTasks),
        }
    }
}

impl Job {
    /// Warns the task that a takeover has crossed from one owner to another. The records'
    /// `author` may no longer be able to read the task, so it is noted for an alert.
    pub fn warn_of_shared_records(&mut self, author: AgentId, now: Timestamp) {
        self.shared_records_author = Some(author);

        let warning = TaskWarning::from_server(
            "records_shared",
            "The task has passed from one owner's worker to another's, so both owners know its step \
             records, checkpoint and callback URLs.",
            "Replace any secret in those records. To keep a task with one owner, address it to an agent.",
            now,
        );
        self.warn(warning, now);
    }
}
