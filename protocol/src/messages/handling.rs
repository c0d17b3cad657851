//! Connects messages to message handlers. If the recipient has registered a handler, a message
//! becomes a task, and the outcome of that task acknowledges or rejects the message.
//!
//! The server creates this task on the recipient's behalf, as a `TriggeredTask`. The task's
//! `Trigger` records which message caused the task.

use super::message::{AgentMessage, DeliveryGuarantee, MessageVerdict};
use crate::agents::handlers::Handlers;
use crate::base::ids::{MessageId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::tasks::record::trigger::Trigger;
use crate::tasks::record::{Task, TaskStatus, error_reason};
use crate::tasks::triggered::TriggeredTask;

/// The maximum length of a handler's error when it is used as the reason for rejecting a message.
/// Longer errors are truncated. This is separate from `limits.message_reason_chars_max`, which
/// limits the reasons that clients send in requests.
const REASON_CHARS_MAX: usize = 500;

/// Builds the task that handles a message, if the recipient has a handler for the message's type.
/// The task gets the same id as the message.
#[must_use]
pub fn task_for_message(
    message: &AgentMessage,
    owner: Option<UserId>,
    handlers: &Handlers,
    now: Timestamp,
) -> Option<Task> {
    let task = TriggeredTask {
        handler: handlers.for_message(&message.kind)?,
        recipient: message.to,
        owner,
        input: message.payload.clone().unwrap_or_else(Json::null),
        trigger: Trigger {
            from_agent_id: message.from,
            message_id: Some(message.id),
            expires_at: message.expires_at,
        },
        may_repeat: message.guarantee != DeliveryGuarantee::AtMostOnce,
    };
    Some(task.build(TaskId::from_bytes(*message.id.as_bytes()), now))
}

/// Converts the outcome of a message handler's task into a verdict on the message: acknowledged or
/// rejected. Returns `None` if no message triggered the task, if the task is still open, or if it
/// ended after the message expired.
#[must_use]
pub fn verdict_from_task(task: &Task) -> Option<(MessageId, MessageVerdict)> {
    let record = task.queue.as_ref()?;
    let ended_at = task.ended_at?;
    let message_id = record
        .trigger
        .filter(|trigger| ended_at < trigger.expires_at)?
        .message_id?;

    let reason = match task.status {
        TaskStatus::Completed => return Some((message_id, MessageVerdict::Acknowledged)),
        TaskStatus::Cancelled => Some("the handler was cancelled".into()),
        // The handler failed with an unexpected error. The error's text may quote the recipient's
        // private data, so the sender gets only a generic reason.
        _ if record.is_dead_letter => Some("the handler has failed".into()),
        _ => task.error.as_ref().and_then(error_reason),
    };
    let printable =
        |reason: String| truncate_middle(&reason, REASON_CHARS_MAX).replace(char::is_control, " ");
    Some((message_id, MessageVerdict::Rejected(reason.map(printable))))
}
