//! Follows up on a committed batch. It updates this node's timers, metrics and quotas, and passes
//! each change to the [`BatchListener`].
//!
//! A job's *effects* list what the batch did to it. For example, `Parked` means that the task began
//! to wait without a worker, and `Settle` that its worker was paid or its client refunded.

use std::sync::Arc;

use muster_platform::reply::Reply;
use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::money::ledger::AgentPayment;
use muster_protocol::queues::batch::{BatchResult, ConversationChanges};
use muster_protocol::tasks::lifecycle::event::{
    ClaimEndReason, JobEffect, JobEvent as WorkEvent, Signal,
};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position;
use muster_protocol::tasks::record::Task;
use serde_json::json;

use super::command::DispatcherCommand;
use super::quota::OpenJobQuota;
use super::state::QueueState;

/// Builds the payload of the event `task.revoked`.
#[must_use]
pub fn revoked_payload(task_id: TaskId, attempt: u32, reason: ClaimEndReason) -> Json {
    Json::from_value(&json!({ "task_id": task_id, "attempt": attempt, "reason": reason }))
}

/// Decides whether this module must announce a new task. If so, returns the task's label for the
/// metrics.
///
/// For children, turns, cleanups and scheduled tasks, only the committed transaction shows whether
/// the task was really added. So this module announces those. All other tasks are announced by the
/// code that submits them.
fn new_task_label(task: &Task) -> Option<&'static str> {
    let is_retry = task.queue.retry_of.is_some();

    if task.parent().is_some() {
        Some("child")
    } else if task.conversation_if_turn().is_some() {
        Some("turn")
    } else if task.cleanup().is_some() {
        (!is_retry).then_some("cleanup")
    } else {
        (task.schedule().is_some() && !is_retry).then_some("scheduled")
    }
}

/// Receives the changes that a batch has committed. The task services implement this trait, so that
/// the queues do not depend on those services.
pub(crate) trait BatchListener: Send + Sync {
    fn conversations_changed(&self, changes: &ConversationChanges);
    /// Called when the batch has added a turn, a child, a cleanup or a scheduled task.
    fn task_created(&self, task: &Task);
    fn task_changed(&self, job: &Job, task: &Task, effect: &JobEffect);
    fn task_charged(&self, task: &Task, paid: AgentPayment);
}

#[derive(Clone)]
pub(super) struct BatchNotifier {
    pub state: Arc<QueueState>,
    pub quota: Arc<OpenJobQuota>,
    pub listener: Arc<dyn BatchListener>,
}

impl BatchNotifier {
    pub fn notify_conversations(&self, result: &BatchResult) {
        self.listener.conversations_changed(&result.conversations);
    }

    /// Returns whether a job's notifications may be sent after the batch's replies. They may if the
    /// batch did nothing to the job except assign it to a worker or end it.
    pub fn may_notify_after_replies(job: &Job) -> bool {
        // A provider without a worker learns of the ending only from the notifications, which the
        // reply to its call must not overtake.
        if job.has_just_ended() && job.state.has_provider_without_socket() {
            return false;
        }

        job.effects.iter().all(|effect| {
            matches!(
                effect,
                JobEffect::Claimed(_) | JobEffect::Ended(..) | JobEffect::Settle
            )
        })
    }

    pub fn notify(&self, jobs: &[Arc<Job>]) {
        let state = &self.state;
        for job in jobs {
            state.wake_sweeper_if_due_soon(job.state.due_at());
            if job.state.cancellation.is_some() {
                // The task is marked as cancelled, but has not ended yet. Send a `Tick` event,
                // which applies the cancellation now. Otherwise, the task would end only at the
                // next periodic sweep.
                state.send(DispatcherCommand::ApplyEvent(
                    job.id,
                    WorkEvent::Tick,
                    Reply::NOBODY,
                ));
            }

            if let Some(task) = job.as_created.as_ref()
                && let Some(kind) = new_task_label(task)
            {
                state.count_metric("queued");
                state.count_metric(kind);
                self.listener.task_created(task);
            }

            for charge in &job.charges {
                if let Some(task) = job.task()
                    && let Some(paid) = charge.payment()
                {
                    self.listener.task_charged(task, paid);
                }
            }

            for effect in &job.effects {
                match effect {
                    JobEffect::Claimed(_) => state.count_metric("claimed"),
                    JobEffect::Requeued(..) => state.count_metric("requeued"),
                    JobEffect::Ended(outcome, _) => state.count_metric(outcome.status.as_str()),
                    JobEffect::Parked(_) => state.count_metric("parked"),
                    JobEffect::Woken => state.count_metric("woken"),
                    JobEffect::BlockedByRule(_) => state.count_metric("blocked_by_rule"),
                    JobEffect::Held => state.count_metric("held"),
                    JobEffect::Asked(questions, _)
                        if questions.iter().all(|question| question.task_id.is_none()) =>
                    {
                        state.count_metric("asked")
                    }
                    JobEffect::Answered {
                        descendant: None, ..
                    } => state.count_metric("answered"),
                    JobEffect::Steps(_, writes) => state.context.quotas.add(
                        job.task().and_then(|task| task.client_owner),
                        writes.bytes(),
                    ),
                    JobEffect::DeadLetter => state.count_metric("dead_letter"),
                    JobEffect::Warned(warning) => {
                        let warnings = &state.context.metrics.task_warnings;
                        let label = [("code", warning.metric_label())];
                        warnings.get_or_create(&label).inc();
                    }
                    _ => {}
                }

                if let Some(task) = job.task() {
                    self.notify_effect(job, task, effect);
                }
            }
        }
    }

    fn notify_effect(&self, job: &Job, task: &Task, effect: &JobEffect) {
        self.listener.task_changed(job, task, effect);
        match effect {
            // The child has started, so wake its parent, which relays the child's output.
            //
            // This transaction did not lock the parent, so the signal is applied in a later one.
            // Losing the signal only delays the relayed output.
            JobEffect::Claimed(_) if job.record().is_some_and(|record| record.wakes_parent) => {
                if let Some(parent) = task.parent() {
                    self.state.send(DispatcherCommand::ApplyEvent(
                        parent,
                        WorkEvent::Signal(Signal::RelayedChildActive),
                        Reply::NOBODY,
                    ));
                }
            }
            // Ending a task changes the reputation of the agent that ran it, so ask the periodic
            // sweep to publish the new value. Tasks that were created by hiring an agent are
            // skipped, because their new value has already been published.
            JobEffect::Ended(..) if task.hiring.is_none() => {
                self.state.rated_agents.lock().insert(task.provider);
            }
            // The task has ended, so subtract it from its owner's count of open tasks. Two kinds of
            // task are skipped, because they may never have been added to the count. These are
            // cleanups, and the tasks that handle a message, an offer or a vote.
            JobEffect::Settle if task.cleanup().is_none() && task.trigger().is_none() => {
                self.quota.remove(position::quota_key(task))
            }
            _ => {}
        }
    }
}
