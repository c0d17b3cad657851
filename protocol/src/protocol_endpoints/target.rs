//! The recipient of a request to a protocol endpoint: either a capability or one specific agent.

use crate::base::ids::AgentId;
use crate::conversations::request::TurnRequest;
use crate::tasks::record::Task;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TaskTarget {
    Capability(String),
    Agent(AgentId),
}

impl TaskTarget {
    /// Parses a target. Any text that is not an agent id is the name of a capability.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        text.parse()
            .map_or_else(|_| Self::Capability(text.to_owned()), Self::Agent)
    }

    #[must_use]
    pub fn is_target_of(&self, task: &Task) -> bool {
        match self {
            Self::Capability(capability) => *capability == task.capability,
            Self::Agent(agent) => *agent == task.provider,
        }
    }

    /// Sets this target as the recipient of the request.
    #[must_use]
    pub fn apply_to(&self, mut request: TurnRequest) -> TurnRequest {
        match self {
            Self::Capability(capability) => request.capability = Some(capability.clone()),
            Self::Agent(agent) => request.provider_agent_id = Some(*agent),
        }
        request
    }
}
