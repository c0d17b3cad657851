//! A text message that a task's client or provider sends about the task.

use serde::{Deserialize, Serialize};

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, MessageId, UserId};
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::Limits;

/// A message about a task or a hiring, from one of its parties.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[schema(as = Note)]
pub struct TaskMessage {
    /// Id.
    pub id: MessageId,
    /// The sender, if it is an agent.
    pub from_agent_id: Option<AgentId>,
    /// The sender, if it is a user.
    pub from_user_id: Option<UserId>,
    /// Text.
    pub content: String,
    /// When it was sent.
    pub inserted_at: Timestamp,
    /// Present and true if the task's handler has returned without reading this steering message.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub unread: bool,
}

/// Validates the text of a task message.
///
/// # Errors
/// Fails if the text is blank or too long.
pub fn check_task_message(content: &str, limits: &Limits) -> Result<(), Refusal> {
    if !content.trim().is_empty() && content.chars().count() <= limits.note_chars_max {
        return Ok(());
    }
    Err(limit!(limits, note_chars_max).invalid_length_error(
        ErrorCode::InvalidContent,
        "content",
        "characters",
    ))
}
