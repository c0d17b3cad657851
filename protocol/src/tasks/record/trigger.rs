//! An agent can register a handler for incoming messages, offers or votes. When one of those
//! arrives, the server creates a task that runs the handler. The task's *trigger* describes what
//! arrived.

use serde::{Deserialize, Serialize};

use crate::base::ids::{AgentId, MessageId};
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
}
