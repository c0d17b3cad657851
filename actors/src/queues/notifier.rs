//! Acts on a committed batch: updates this node's timers and counters, and passes each change to
//! the [`BatchListener`].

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

/// The payload of `task.revoked`.
#[must_use]
pub fn revoked(task: TaskId, attempt: u32, reason: Reason) -> Json {
    Json::of(&json!({ "task_id": task, "attempt": attempt, "reason": reason }))
}

/// What a new task is counted as, if only its batch knows whether it was added.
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

/// Hears what a batch has committed. The task services implement it, so the queues need not depend
/// on them.
pub(crate) trait BatchListener: Send + Sync {
    fn conversations_changed(&self, changes: &ConversationChanges);
    /// The batch has added a turn, a child, a cleanup or a scheduled task.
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

    /// Whether a job was only claimed or ended. Other notifications must precede the batch's
    /// replies.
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
                // The sweeper would find it too, a moment later.
                state.send(Command::Apply(job.id, WorkEvent::Tick, Reply::NOBODY));
            }

            // Only the batch knows whether a turn, a child or a schedule's task was added.
            // Submitters announce the others.
            if let Some(task) = job.as_created.as_ref()
                && let Some(kind) = kind_of_addition(task)
            {
                state.count("queued");
                state.count(kind);
                self.listener.created(task);
            }

            for (task, paid) in job
                .charges
                .iter()
                .filter_map(|entry| job.task().zip(entry.paid()))
            {
                self.listener.charged(task, paid);
            }

            for effect in &job.effects {
                match effect {
                    Effect::Claimed(_) => state.count("claimed"),
                    Effect::Requeued(..) => state.count("requeued"),
                    Effect::Ended(ending, _) => state.count(ending.status.as_str()),
                    Effect::Parked(_) => state.count("parked"),
                    Effect::Woken => state.count("woken"),
                    Effect::Limited(_) => state.count("held"),
                    Effect::Asked(questions, _)
                        if questions.iter().all(|asked| asked.task_id.is_none()) =>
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

                job.task()
                    .into_iter()
                    .for_each(|task| self.notify_effect(job, task, effect));
            }
        }
    }

    fn notify_effect(&self, job: &Job, task: &Task, effect: &Effect) {
        self.listener.changed(job, task, effect);
        match effect {
            // A claim does not lock the parent. If this signal is lost, the parent only relays the
            // child's output later.
            Effect::Claimed(_) if job.record().is_some_and(|record| record.wakes_parent) => {
                if let Some(parent) = task.parent() {
                    self.state.send(Command::Apply(
                        parent,
                        WorkEvent::Signal(Signal::Resume),
                        Reply::NOBODY,
                    ));
                }
            }
            // The end of a hiring publishes its provider's reputation at once.
            Effect::Ended(..) if task.hiring.is_none() => {
                _ = self.state.rated_agents.lock().insert(task.provider)
            }
            // A named task may have joined its queue without being admitted, and a cleanup always
            // has.
            Effect::Settle if !job.work.policy.is_named && task.cleanup().is_none() => {
                self.quota.remove(position::quota_key(task))
            }
            _ => {}
        }
    }
}
