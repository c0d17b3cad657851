//! An agent can register a handler for incoming messages, offers or votes. When one of those
//! arrives, the server creates a task that runs the handler. The task's *trigger* describes what
//! arrived.

use serde::{Deserialize, Serialize};

use crate::base::ids::{AgentId, MessageId, UserId};
use crate::base::json::is_default;
use crate::base::time::Timestamp;

/// The message, offer or vote that a task handles. Only the server sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct Trigger {
    /// The agent that has sent the message, made the offer or opened the vote.
    pub from_agent_id: AgentId,
    /// The message that is acknowledged or rejected when the task ends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message_id: Option<MessageId>,
    /// When the message, the negotiation or the vote expires.
    pub expires_at: Timestamp,
    /// If a handler sent the message in reply to another message, the number of messages that came
    /// before it in that chain of replies.
    #[serde(default, skip_serializing_if = "is_default")]
    pub chain_depth: u32,
}

/// The owner of an agent that sends something to another owner's agent. The limits on what is sent
/// apply to owners, so that nobody gets a larger share by registering more agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stranger {
    User(UserId),
    /// All agents without an owner, which also share one storage quota.
    Ownerless,
}

impl Stranger {
    /// Returns `None` if the sender and the recipient use the same storage quota.
    #[must_use]
    pub fn between(sender_owner: Option<UserId>, recipient_owner: Option<UserId>) -> Option<Self> {
        if sender_owner == recipient_owner {
            return None;
        }
        Some(sender_owner.map_or(Self::Ownerless, Self::User))
    }
}
