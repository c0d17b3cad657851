//! The named process on which a task or a conversation last ran.

use serde::{Deserialize, Serialize};

use crate::base::ids::AgentId;

/// A worker process. Names are compared only within one agent, so nobody can attract another
/// agent's work.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastWorker {
    pub agent: AgentId,
    pub name: String,
    /// The attempt that the worker claimed, or 0 if the worker ran an earlier task that this one
    /// follows.
    pub attempt: u32,
    /// How long the work waits for this worker while it is connected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sticky_ms: Option<i64>,
}

impl LastWorker {
    #[must_use]
    pub fn is(&self, agent: AgentId, name: Option<&str>) -> bool {
        self.agent == agent && Some(self.name.as_str()) == name
    }

    /// The same worker, for a new task that follows the one which it ran.
    #[must_use]
    pub fn inherited(&self) -> Box<Self> {
        Box::new(Self {
            attempt: 0,
            ..self.clone()
        })
    }
}
