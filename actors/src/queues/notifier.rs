//! Follows up on a committed batch (one transaction over many queued tasks). It updates this node's
//! timers, metrics and quotas, and passes each change to the [`BatchListener`].

use std::sync::Arc;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::money::ledger::Paid;
use muster_protocol::queues::batch::{BatchResult, ConversationChanges};
use muster_protocol::tasks::lifecycle::event::{Effect, Event as WorkEvent, Reason, Signal};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position;
use muster_protocol::tasks::record::Task;
use serde_json::json;

use super::command::Command;
use super::quota::Quota;
use super::state::QueueState;
use crate::runtime::reply::Reply;

/// Builds the payload of the event `task.revoked`.
#[must_use]
pub fn revoked(task_id: TaskId, attempt: u32, reason: Reason) -> Json {
    Json::of(&json!({ "task_id": task_id, "attempt": attempt, "reason": reason }))
}

/// Returns the metric label of a new task whose creation is announced here. For these kinds of
/// task, only the batch knows whether the task was added. Returns `None` for other tasks, which
/// their submitter announces.
fn kind_of_addition(task: &Task) -> Option<&'static str> {
    let is_retry = task
        .queue
        .as_ref()
        .is_some_and(|record| record.retry_of.is_some());

    if task.parent().is_some() {
        Some("child")
    } else if task.turn_of().is_some() {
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
    fn created(&self, task: &Task);
    fn changed(&self, job: &Job, task: &Task, effect: &Effect);
    fn charged(&self, task: &Task, paid: Paid);
}

#[derive(Clone)]
pub(super) struct Notifier {
    pub state: Arc<QueueState>,
    pub quota: Arc<Quota>,
    pub listener: Arc<dyn BatchListener>,
}

impl Notifier {
    pub fn notify_conversations(&self, result: &BatchResult) {
        self.listener.conversations_changed(&result.conversations);
    }

    /// Returns whether a job's notifications may be sent after the batch's replies. This is the
    /// case if the job was only claimed or ended.
    pub fn can_wait(job: &Job) -> bool {
        job.effects.iter().all(|effect| {
            matches!(
                effect,
                Effect::Claimed(_) | Effect::Ended(..) | Effect::Settle
            )
        })
    }

    pub fn notify(&self, jobs: &[Arc<Job>]) {
        let state = &self.state;
        for job in jobs {
            state.note_due(job.work.due_at());
            if job.work.cancellation.is_some() {
                // The tick ends the cancelled task. The periodic sweeper would do so too, but a
                // little later.
                state.send(Command::Apply(job.id, WorkEvent::Tick, Reply::NOBODY));
            }

            if let Some(task) = job.as_created.as_ref()
                && let Some(kind) = kind_of_addition(task)
            {
                state.count("queued");
                state.count(kind);
                self.listener.created(task);
            }

            for charge in &job.charges {
                if let Some(task) = job.task()
                    && let Some(paid) = charge.paid()
                {
                    self.listener.charged(task, paid);
                }
            }

            for effect in &job.effects {
                match effect {
                    Effect::Claimed(_) => state.count("claimed"),
                    Effect::Requeued(..) => state.count("requeued"),
                    Effect::Ended(outcome, _) => state.count(outcome.status.as_str()),
                    Effect::Parked(_) => state.count("parked"),
                    Effect::Woken => state.count("woken"),
                    Effect::Limited(_) => state.count("held"),
                    Effect::Asked(questions, _)
                        if questions.iter().all(|question| question.task_id.is_none()) =>
                    {
                        state.count("asked")
                    }
                    Effect::Answered {
                        descendant: None, ..
                    } => state.count("answered"),
                    Effect::Steps(_, writes) => state.context.quotas.add(
                        job.task().and_then(|task| task.client_owner),
                        writes.bytes(),
                    ),
                    Effect::DeadLetter => state.count("dead_letter"),
                    _ => {}
                }

                if let Some(task) = job.task() {
                    self.notify_effect(job, task, effect);
                }
            }
        }
    }

    fn notify_effect(&self, job: &Job, task: &Task, effect: &Effect) {
        self.listener.changed(job, task, effect);
        match effect {
            // A claim does not lock the parent, so the parent is woken in a later batch. If this
            // signal is lost, the parent merely relays the child's output later.
            Effect::Claimed(_) if job.record().is_some_and(|record| record.wakes_parent) => {
                if let Some(parent) = task.parent() {
                    self.state.send(Command::Apply(
                        parent,
                        WorkEvent::Signal(Signal::Resume),
                        Reply::NOBODY,
                    ));
                }
            }
            // The provider's new reputation must be published. For a hired task, that has already
            // happened.
            Effect::Ended(..) if task.hiring.is_none() => {
                self.state.rated_agents.lock().insert(task.provider);
            }
            // A task that names its provider may not have been counted against the quota, and a
            // cleanup never is, so neither is subtracted.
            Effect::Settle if !job.work.policy.is_named && task.cleanup().is_none() => {
                self.quota.remove(position::quota_key(task))
            }
            _ => {}
        }
    }
}
