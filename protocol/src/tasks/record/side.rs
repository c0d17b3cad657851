//! The sides of a task. A *side* is an owner with all of its agents. An agent without an owner is a
//! side of its own.

use serde::{Deserialize, Serialize};

use super::{NOBODY, Task};
use crate::agents::audience::{AgentAudience, Viewer};
use crate::base::ids::{AgentId, UserId};

/// A side, named by one of its agents and that agent's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Side {
    pub agent: AgentId,
    pub owner: Option<UserId>,
}

impl Side {
    /// Returns whether the viewer is the agent, the agent's owner or another agent of that owner.
    #[must_use]
    pub fn trusts(self, viewer: &Viewer) -> bool {
        AgentAudience::Owner.includes(self.agent, self.owner, viewer)
    }

    #[must_use]
    pub const fn viewer(self) -> Viewer {
        Viewer {
            agent: Some(self.agent),
            owner: self.owner,
        }
    }
}

/// Somebody who reads a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskReader {
    /// The operator of the server, who is on every side.
    Operator,
    Account(Viewer),
}

impl TaskReader {
    /// Returns a user, or the operator for `None`.
    #[must_use]
    pub const fn administrator(user: Option<UserId>) -> Self {
        match user {
            None => Self::Operator,
            owner => Self::Account(Viewer { agent: None, owner }),
        }
    }

    #[must_use]
    pub fn is_on(self, side: Side) -> bool {
        match self {
            Self::Operator => true,
            Self::Account(viewer) => side.trusts(&viewer),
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

    /// Returns whether this task descends from a task that another side has submitted.
    #[must_use]
    pub fn has_foreign_ancestor(&self) -> bool {
        let record = self.queue.as_ref();
        record.is_some_and(|record| record.links.foreign_ancestor_count > 0)
    }

    /// Returns the agent that is running the task, or that ran it last.
    #[must_use]
    pub fn last_working_agent(&self) -> Option<AgentId> {
        if self.provider != NOBODY {
            return Some(self.provider);
        }
        self.queue.as_ref()?.recent_workers.first().copied()
    }

    /// Returns the side that sees and answers the task's questions with `to: "provider"`, if the task
    /// has ever asked one.
    #[must_use]
    pub fn asked_provider(&self) -> Option<Side> {
        self.queue.as_ref()?.waits.asked_provider
    }
}
