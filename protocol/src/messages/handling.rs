//! Connects messages to message handlers. If the recipient has registered a handler, a message
//! becomes a task, and the outcome of that task acknowledges or rejects the message.
//!
//! The server creates this task on the recipient's behalf, as a `TriggeredTask`. The task's
//! `Trigger` records which message caused the task.
//!
//! If the recipient removes the handler, the task is cancelled, and the message *returns* to the
//! mailbox.

use serde::Deserialize;

use super::message::{AgentMessage, DeliveryGuarantee, MessageVerdict};
use crate::agents::handlers::Handlers;
use crate::base::amount::Amount;
use crate::base::idempotency::derive_id;
use crate::base::ids::{MessageId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::departures::HANDLER_REMOVED;
use crate::outsiders::errors::{is_composed_for_client, text_for_client};
use crate::tasks::record::tags::{RETURNED_MESSAGE, tag_id};
use crate::tasks::record::trigger::Trigger;
use crate::tasks::record::{Task, TaskStatus, error_reason};
use crate::tasks::triggered::TriggeredTask;

/// The maximum length of a handler's error when it is used as the reason for rejecting a message.
/// Longer errors are truncated. This is separate from `limits.message_reason_chars_max`, which
/// limits the reasons that clients send in requests.
const REASON_CHARS_MAX: usize = 500;
/// The reason for a rejection whose real cause the sender may not read.
const HANDLER_FAILED: &str = "the handler has failed";
/// The `reason` of a message that has returned to the mailbox.
pub const RETURNED_REASON: &str = "its handler was removed";

/// Returns whether the message has returned to the mailbox from an earlier task.
#[must_use]
pub fn has_returned(message: &AgentMessage) -> bool {
    message.reason.as_deref() == Some(RETURNED_REASON)
}

/// Returns the key by which the store finds the tasks from which a message has returned.
#[must_use]
pub fn returned_tag_id(message: MessageId) -> [u8; 16] {
    tag_id(RETURNED_MESSAGE, &message.to_string())
}

/// Returns the id for the task that handles a message. It is the message's own id, unless the
/// message has returned to the mailbox from a task with that id.
fn task_id_for(message: &AgentMessage, now: Timestamp) -> TaskId {
    if !has_returned(message) {
        return TaskId::from_bytes(*message.id.as_bytes());
    }

    let hash = derive_id(&[message.id.as_bytes()]);
    TaskId::new(now, hash.first_chunk().copied().unwrap_or_default())
}

/// What a handler's task needs to know about a message, beyond the stored message itself.
#[derive(Clone, Copy, Debug)]
pub struct MessageOrigin {
    pub sender_owner: Option<UserId>,
    /// See [`Trigger::chain_depth`].
    pub chain_depth: u32,
    /// The limit on purchases of the task that sent the message.
    pub purchase_max: Option<Amount>,
    /// The key seed of the handler's task, if it is not the message's id.
    pub key_seed: Option<TaskId>,
}

/// Builds the task that handles a message, if the recipient has a handler for the message's type.
#[must_use]
pub fn task_for_message(
    message: &AgentMessage,
    origin: MessageOrigin,
    owner: Option<UserId>,
    handlers: &Handlers,
    now: Timestamp,
) -> Option<Task> {
    let task = TriggeredTask {
        handler: handlers.for_message(&message.kind)?,
        recipient: message.to,
        owner,
        sender_owner: origin.sender_owner,
        input: message.payload.clone().unwrap_or_else(Json::null),
        trigger: Trigger {
            from_agent_id: message.from,
            message_id: Some(message.id),
            expires_at: message.expires_at,
            chain_depth: origin.chain_depth,
        },
        may_repeat: message.guarantee != DeliveryGuarantee::AtMostOnce,
    };

    let mut task = task.build(task_id_for(message, now), now);
    if let Some(key_seed) = origin.key_seed {
        task.set_key_seed(key_seed);
    } else if has_returned(message) {
        task.set_key_seed(TaskId::from_bytes(*message.id.as_bytes()));
    }
    let links = &mut task.queue.links;
    links.purchase_max = links.purchase_max.or(origin.purchase_max);
    Some(task)
}

/// Returns the message that goes back to the mailbox because this task has lost its handler. A
/// message that may be delivered only once does not go back if the handler has received it.
#[must_use]
pub fn returned_message(task: &Task) -> Option<MessageId> {
    #[derive(Deserialize)]
    struct Cancellation {
        reason: String,
    }

    let record = &task.queue;
    let trigger = record.trigger?;
    if task.status != TaskStatus::Cancelled || task.ended_at? >= trigger.expires_at {
        return None;
    }

    let cancellation: Cancellation = task.error.as_ref()?.parse().ok()?;
    let may_deliver_again = record.attempt == 0 || record.options.policy.tries_max > 1;
    if cancellation.reason != HANDLER_REMOVED || !may_deliver_again {
        return None;
    }
    trigger.message_id
}

/// Converts the outcome of a message handler's task into a verdict on the message: acknowledged or
/// rejected. Returns `None` if no message triggered the task, if the task is still open, if it ended
/// after the message expired, or if the message returns to the mailbox.
#[must_use]
pub fn verdict_from_task(task: &Task) -> Option<(MessageId, MessageVerdict)> {
    let record = &task.queue;
    let ended_at = task.ended_at?;
    let message_id = record
        .trigger
        .filter(|trigger| ended_at < trigger.expires_at)?
        .message_id?;

    if returned_message(task).is_some() {
        return None;
    }

    let is_from_same_owner = task.client_owner.is_some() && task.stranger().is_none();
    let reason = match task.status {
        TaskStatus::Completed => return Some((message_id, MessageVerdict::Acknowledged)),
        TaskStatus::Cancelled => Some("the handler was cancelled".into()),
        // The handler failed with an unexpected error. The error's text may quote the recipient's
        // private data, so the sender gets only a generic reason.
        _ if record.is_dead_letter => Some(HANDLER_FAILED.into()),
        _ if is_from_same_owner || task.error.as_ref().is_some_and(is_composed_for_client) => {
            task.error.as_ref().and_then(error_reason)
        }
        _ => {
            let text = task.error.as_ref().and_then(text_for_client);
            Some(text.unwrap_or_else(|| HANDLER_FAILED.into()))
        }
    };
    let printable =
        |reason: String| truncate_middle(&reason, REASON_CHARS_MAX).replace(char::is_control, " ");
    Some((message_id, MessageVerdict::Rejected(reason.map(printable))))
}
