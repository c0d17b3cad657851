//! Decides whether a failover may have made a task's stream reuse sequence numbers unnoticed.
//! [`super::era`] defines the terms.
//!
//! If a node fails together with the database, a reader may be the only one left who has seen a lost
//! chunk. The stream then gives that chunk's number to another chunk. Only the task's worker can rule
//! this out, so the stream is in doubt unless the worker's claim has been verified or replaced.

use super::era::{DoubtfulFailover, NodeEvidence};
use super::state::JobState;
use crate::base::time::Timestamp;
use crate::tasks::record::{Task, TaskStatus};

impl DoubtfulFailover {
    /// Returns whether a task that was created at this time may have lost chunks that no surviving
    /// node knows of.
    #[must_use]
    pub fn may_hide_loss(self, created_at: Timestamp) -> bool {
        self.evidence != NodeEvidence::Complete && self.may_affect(created_at)
    }

    /// Returns whether a reader's position in the task's stream may refer to a lost chunk. `state`
    /// is `None` if the task has no queue entry.
    #[must_use]
    pub fn leaves_stream_in_doubt(self, task: &Task, state: Option<&JobState>) -> bool {
        if !self.may_hide_loss(task.created_at) {
            return false;
        }
        let doubted_at = task.queue.possible_loss_at;
        if doubted_at.is_some_and(|at| at >= self.noticed_at()) {
            return true;
        }

        if task.status.is_final() {
            // An ending is committed after the last chunk, so a surviving ending proves the stream.
            let has_ended_before = task.ended_at.is_some_and(|at| at < self.noticed_at());
            // A task completes without that mark only if its claim was verified or replaced.
            let was_verified = task.status == TaskStatus::Completed;
            return !has_ended_before && !was_verified;
        }

        let Some(entry) = state.and_then(|state| state.era) else {
            return true;
        };
        let is_settled = entry.era >= self.era && entry.is_settled;
        let was_settled = entry.era > self.era && entry.was_settled_before;
        !is_settled && !was_settled
    }
}
