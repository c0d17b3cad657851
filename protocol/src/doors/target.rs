//! Whom a door's client addresses.

use crate::base::ids::AgentId;
use crate::conversations::request::TurnRequest;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Target {
    Capability(String),
    Agent(AgentId),
}

impl Target {
    #[must_use]
    pub fn of(text: &str) -> Self {
        text.parse()
            .map_or_else(|_| Self::Capability(text.to_owned()), Self::Agent)
    }

    #[must_use]
    pub fn address(&self, mut request: TurnRequest) -> TurnRequest {
        match self {
            Self::Capability(capability) => request.capability = Some(capability.clone()),
            Self::Agent(agent) => request.provider_agent_id = Some(*agent),
        }
        request
    }
}
