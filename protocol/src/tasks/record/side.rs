//! The sides of a task. A *side* is an owner with all of its agents. An agent without an owner is a
//! side of its own.

use serde::{Deserialize, Serialize};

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
