//! Turns a message into the task of its recipient's handler, and that task's end into a verdict.

use super::message::{Guarantee, Message, Verdict};
use crate::agents::handlers::Handlers;
use crate::base::ids::{MessageId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text::cut_middle;
use crate::base::time::Timestamp;
use crate::tasks::record::trigger::Trigger;
use crate::tasks::record::{Task, TaskStatus, error_reason};
use crate::tasks::triggered::TriggeredTask;

/// A longer error is shortened. `limits.message_reason_chars_max` applies only to reasons in
/// requests, which can be refused.
const REASON_CHARS_MAX: usize = 500;

/// The task for a message, if its recipient has a handler for it. The two have the same id.
#[must_use]
pub fn task(
    message: &Message,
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
        may_repeat: message.guarantee != Guarantee::AtMostOnce,
    };
    Some(task.build(TaskId::from_bytes(*message.id.as_bytes()), now))
}

/// The verdict of a task that has ended before its message expired.
#[must_use]
pub fn verdict(task: &Task) -> Option<(MessageId, Verdict)> {
    let record = task.queue.as_ref()?;
    let ended_at = task.ended_at?;
    let message = record
        .trigger
        .filter(|trigger| ended_at < trigger.expires_at)?
        .message_id?;

    let reason = match task.status {
        TaskStatus::Completed => return Some((message, Verdict::Acknowledged)),
        TaskStatus::Cancelled => Some("the handler was cancelled".into()),
        // An unexpected error may quote the recipient's own data.
        _ if record.is_dead_letter => Some("the handler has failed".into()),
        _ => task.error.as_ref().and_then(error_reason),
    };
    let printable =
        |reason: String| cut_middle(&reason, REASON_CHARS_MAX).replace(char::is_control, " ");
    Some((message, Verdict::Rejected(reason.map(printable))))
}
