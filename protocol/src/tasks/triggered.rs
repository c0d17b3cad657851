//! Builds the task that runs an agent's handler for an incoming message, offer or vote.
//!
//! The recipient is both the client and the worker of that task. If the sender were the client, the
//! sender could read the task's output and answer its questions.
//!
//! The task is created in the transaction that stores the message, offer or vote. Each handler has
//! its own queue.
//!
//! The `Trigger` describes what arrived: who sent it, and when it expires.

use super::record::policy::{ExplicitOptions, JobPolicy};
use super::record::queue_record::{QueueAudience, QueueRecord};
use super::record::trigger::{Stranger, Trigger};
use super::record::{HANDLER_RESTARTED, Task, TaskRequest};
use crate::base::amount::Amount;
use crate::base::ids::{AgentId, TaskId, UserId};
use crate::base::json::Json;
use crate::base::time::Timestamp;

pub struct TriggeredTask<'a> {
    pub recipient: AgentId,
    pub owner: Option<UserId>,
    pub sender_owner: Option<UserId>,
    pub handler: &'a str,
    pub input: Json,
    pub trigger: Trigger,
    /// Whether a failed or lost attempt may be repeated.
    pub may_repeat: bool,
}

impl TriggeredTask<'_> {
    #[must_use]
    pub fn build(self, id: TaskId, now: Timestamp) -> Task {
        let mut record = QueueRecord::for_named_provider(self.recipient, now, None);
        record.trigger = Some(self.trigger);
        record.links.stranger = Stranger::between(self.sender_owner, self.owner);
        let is_from_own_agent = self.sender_owner == self.owner
            && (self.owner.is_some() || self.trigger.from_agent_id == self.recipient);
        record.links.purchase_max = (!is_from_own_agent).then_some(Amount::ZERO);
        // The audience says who may claim the task. Here, only the recipient's own workers may.
        record.options.audience = QueueAudience::Handler(self.recipient);
        record.options.policy = JobPolicy {
            deadline_at: Some(self.trigger.expires_at),
            tries_max: if self.may_repeat {
                JobPolicy::default().tries_max
            } else {
                1
            },
            // The server normally resets a task's count of failed runs (`tries`) when the task
            // makes progress. A task with `tries_max: 1` could then run twice. The server skips the
            // reset if the limit is explicit, so mark the limit as explicit for a task that must
            // not be repeated.
            explicit_options: ExplicitOptions {
                tries: !self.may_repeat,
                ..ExplicitOptions::default()
            },
            ..JobPolicy::default()
        };

        let request = TaskRequest {
            capability: self.handler.into(),
            input: Some(self.input),
            ..TaskRequest::default()
        };
        Task {
            queue: record,
            ..request.into_task(id, self.recipient, self.owner, now)
        }
    }
}

/// Marks a new task whose message has returned to the mailbox from the task `earlier`, whose step
/// records the new task does not have. The task fails before a worker begins it.
pub fn mark_restarted(task: &mut Task, earlier: TaskId) {
    // A retry starts again on purpose, so it must not share the earlier task's keys.
    task.queue.key_seed = None;
    task.queue.restart_reason = Some(format!(
        "The task {earlier} had recorded steps for this message when its handler was removed. This \
         task would repeat them. To continue from those steps, retry the earlier task. To start again \
         on purpose, retry this task."
    ));
}

/// Returns the error of a task that has lost its progress, and that no worker may begin.
#[must_use]
pub fn restart_error(task: &Task) -> Option<Json> {
    let message = task.queue.restart_reason.as_ref()?;
    let error = serde_json::json!({ "type": HANDLER_RESTARTED, "message": message });
    Some(Json::from_value(&error))
}
