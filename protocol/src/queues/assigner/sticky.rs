//! Keeps a queued job for the worker on which its work last ran.
//!
//! Such a job stays in its lane, where other workers skip it. It needs no timer, because each
//! node's poll looks at skipped jobs again.
//!
//! The task's record and the conversation's row store the name of the last worker. Nodes learn from
//! pubsub topics which sticky workers are connected.

use super::Assigner;
use crate::tasks::lifecycle::event::Effect;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::record::last_worker::LastWorker;

impl Assigner<'_> {
    /// The worker of the job's last attempt. For a new turn, this is the worker that last ran a
    /// turn of its conversation.
    pub(super) fn previous_worker<'j>(&'j self, job: &'j Job) -> Option<&'j LastWorker> {
        job.record()?.last_worker().or_else(|| {
            let conversation = job.turn_of().filter(|_| job.work.attempt == 0)?;
            self.relations
                .conversations
                .get(&conversation)?
                .last_worker
                .as_deref()
        })
    }

    pub(super) fn waits_for(&self, job: &Job, worker: &LastWorker) -> bool {
        let Some((task, workers)) = job.task().zip(self.batch.sticky_workers.as_ref()) else {
            return false;
        };
        job.sticky_until(worker)
            .is_some_and(|until| self.batch.now < until)
            && (!job.work.policy.is_named || task.provider == worker.agent)
            && workers.is_connected(worker, &task.capability)
    }

    pub(super) fn is_socket_of(&self, id: u64, worker: &LastWorker) -> bool {
        self.batch
            .workers
            .get(&id)
            .is_some_and(|free| worker.is(free.worker.agent, free.filter.name.as_deref()))
    }

    /// A claim rewrites its conversation's row anyway, so the next turn finds its worker without
    /// another statement.
    pub(super) fn note_workers_of_turns(&mut self) {
        let is_claimed = |job: &&Job| {
            job.effects
                .iter()
                .any(|effect| matches!(effect, Effect::Claimed(_)))
        };

        for job in self.jobs.values().filter(is_claimed) {
            let Some(conversation) = job
                .turn_of()
                .and_then(|id| self.relations.conversations.get_mut(&id))
            else {
                continue;
            };

            let named = job.record().and_then(|record| record.last_worker());
            if let Some(worker) = named {
                conversation.last_worker = Some(worker.inherited());
            } else if let Some(earlier) = &mut conversation.last_worker {
                // No worker has an empty name, so the next turn counts as moved.
                earlier.name.clear();
            }
        }
    }
}
