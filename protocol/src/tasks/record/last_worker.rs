//! Remembers which worker process last ran a task or a conversation, so that later work can prefer
//! the same process. This feature is called sticky workers.

use serde::{Deserialize, Serialize};

use crate::base::ids::AgentId;

/// A worker process that has a name. Names are compared only within one agent, so a worker cannot
/// attract another agent's tasks by copying a name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastWorker {
    pub agent: AgentId,
    pub name: String,
    /// The number of the attempt that the worker ran. It is 0 if this record was copied from an
    /// earlier task, such as the previous turn of a conversation.
    pub attempt: u32,
    /// How long the task stays reserved for this worker, provided that the worker is connected.
    /// After that time, another worker may claim the task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sticky_ms: Option<i64>,
}

impl LastWorker {
    #[must_use]
    pub fn is_same_worker(&self, agent: AgentId, name: Option<&str>) -> bool {
        self.agent == agent && Some(self.name.as_str()) == name
    }

    /// Returns a copy for a follow-up task, such as a retry or the next turn of a conversation.
    #[must_use]
    pub fn inherited(&self) -> Box<Self> {
        Box::new(Self {
            attempt: 0,
            ..self.clone()
        })
    }
}
