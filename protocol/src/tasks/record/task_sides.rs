//! Finds the sides that take part in a task.

use super::queue_record::QueueAudience;
use super::side::Side;
use super::task::{NOBODY, Task, TaskParties};
use crate::agents::audience::Viewer;
use crate::base::ids::AgentId;

impl TaskParties {
    #[must_use]
    pub const fn client_side(&self) -> Side {
        Side {
            agent: self.client,
            owner: self.client_owner,
        }
    }
}

impl Task {
    #[must_use]
    pub const fn client_side(&self) -> Side {
        Side {
            agent: self.client,
            owner: self.client_owner,
        }
    }

    /// Returns whether only the agents of the client's owner may claim the task.
    #[must_use]
    pub fn is_for_own_workers(&self) -> bool {
        matches!(self.queue.options.audience, QueueAudience::Owner(_))
    }

    /// Returns whether this worker may receive the progress that earlier workers have saved.
    #[must_use]
    pub fn may_continue_with(&self, worker: &Viewer) -> bool {
        let progress_owner = self.queue.progress_owner;
        progress_owner.is_none_or(|owner| owner.trusts(worker))
    }

    /// Returns whether this task descends from a task that another side has submitted.
    #[must_use]
    pub fn has_foreign_ancestor(&self) -> bool {
        self.queue.links.foreign_ancestor_count > 0
    }

    /// Returns the agent that is running the task, or that ran it last.
    #[must_use]
    pub fn last_working_agent(&self) -> Option<AgentId> {
        if self.provider != NOBODY {
            return Some(self.provider);
        }
        self.queue.recent_workers.first().copied()
    }

    /// Returns the side that sees and answers the task's questions with `to: "provider"`, if the task
    /// has ever asked one.
    #[must_use]
    pub fn asked_provider(&self) -> Option<Side> {
        self.queue.waits.asked_provider
    }
}
