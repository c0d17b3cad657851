//! The payload that a worker receives when it claims a task.
//!
//! A usage budget can come from the task, from an ancestor (`budget_task_id`), or from a rule.

use serde::Serialize;

use super::{Job, JobSubject};
use crate::base::ids::TaskId;
use crate::base::time::Timestamp;
use crate::step_records::record::RecordPage;
use crate::tasks::lifecycle::event::ClaimEndReason;
use crate::tasks::lifecycle::machine::dismiss_keeper;
use crate::tasks::lifecycle::processes::ProcessKey;
use crate::tasks::record::TaskView;
use crate::tasks::record::progress::Checkpoint;

/// A claim, as the worker receives it.
#[derive(Serialize, utoipa::ToSchema)]
pub struct Assignment<'a> {
    /// The task, including its input.
    pub task: TaskView<'a>,
    /// The attempt number to pass in calls about this claim.
    pub attempt: u32,
    /// When the claim expires unless it is renewed. `null` if the task was claimed over a socket.
    pub lease_expires_at: Option<Timestamp>,
    /// The sequence number of the last chunk that earlier attempts wrote, or 0 if they wrote none.
    pub last_seq: u64,
    /// The last checkpoint of earlier attempts.
    pub checkpoint: Option<&'a Checkpoint>,
    /// The first page of the task's step records, if it has any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records: Option<RecordPage>,
    /// The value from which a worker derives its steps' idempotency keys. It changes only if somebody asks for finished
    /// steps to run again.
    pub key_seed: TaskId,
    /// True if the claim's process parked the task with `keep`, and no other process has had the task since.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub is_kept: bool,
    /// The name of a turn's conversation.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub conversation: Option<&'a str>,
    /// True if a budget applies. The worker must then call `POST /tasks/{id}/usage` before each step.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub check_budget: bool,
    /// True if no budget was exhausted at the time of the claim. The worker can skip the budget check for work that starts
    /// immediately.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub has_room: bool,
    /// True if a different worker ran the task's last attempt or the conversation's previous turn.
    /// Only workers that have a name receive this field.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub moved: bool,
    /// True if another owner's agent chose the task's `external_client` or `claims`, and your agent's `takes_work_from`
    /// does not list that agent. Do not base authorisation on these fields then.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub has_untrusted_user: bool,
}

impl Job {
    /// Records the process of the worker that has just claimed the task.
    pub(crate) fn set_process(&mut self, process: Option<ProcessKey>) {
        self.state.processes.current = process;
        if !self.state.processes.is_with_keeper() {
            dismiss_keeper(&mut self.state, &mut self.effects, ClaimEndReason::Lease);
        }
    }

    /// Records whether the worker that has just claimed the task must distrust its end user. A replay
    /// must get the same user as the attempt that wrote its step records, so they fix the value.
    pub fn set_untrusted_user(&mut self, is_untrusted: bool) {
        if let JobSubject::Task(task) = &mut self.subject
            && task.queue.replay.is_none()
        {
            task.queue.has_untrusted_user = is_untrusted;
        }
    }

    /// Builds the payload for the worker that claimed the task.
    #[must_use]
    pub fn assignment(&self) -> Option<Assignment<'_>> {
        Some(Assignment {
            task: self.task()?.worker_view(),
            attempt: self.state.attempt,
            lease_expires_at: self.state.lease_expires_at(),
            last_seq: if self.state.attempt > 1 {
                self.last_seq.unwrap_or(0)
            } else {
                0
            },
            checkpoint: self.checkpoint.as_ref(),
            records: None,
            key_seed: self.task()?.key_seed(),
            is_kept: self.state.processes.is_with_keeper(),
            moved: self.has_changed_worker,
            has_untrusted_user: self.record()?.has_untrusted_user,
            conversation: self.conversation_name.as_deref(),
            check_budget: self.has_rule_budget || self.task()?.budget_task_id().is_some(),
            has_room: self.are_rule_budgets_unspent && self.task()?.budget_task_id().is_none(),
        })
    }
}
