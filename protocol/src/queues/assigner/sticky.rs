//! Implements sticky workers: a queued task is reserved, for a limited time, for the worker process
//! that last ran the task or its conversation.
//!
//! A reserved task stays in its queue, where other workers skip it. No timer is needed to end the
//! reservation, because each node polls its queues regularly, and each poll checks the skipped
//! tasks again.
//!
//! The name of the last worker is stored in the task's record and in the conversation's row. Nodes
//! learn through pubsub topics which sticky workers are connected.
//!
//! A task has a *named provider* if it is addressed to one agent.

use super::Assigner;
use crate::tasks::lifecycle::event::JobEffect;
use crate::tasks::lifecycle::job::Job;
use crate::tasks::lifecycle::processes::ProcessKey;
use crate::tasks::record::last_worker::LastWorker;

impl Assigner<'_> {
    /// Returns the worker that last ran the job. For a new turn of a conversation, returns the
    /// worker that ran the conversation's previous turn.
    pub(super) fn previous_worker<'j>(&'j self, job: &'j Job) -> Option<&'j LastWorker> {
        job.record()?.last_worker().or_else(|| {
            if job.state.attempt != 0 {
                return None;
            }

            let conversation_id = job.conversation_if_turn()?;
            self.relations
                .conversations
                .get(&conversation_id)?
                .last_worker
                .as_deref()
        })
    }

    /// Returns whether the job is still reserved for this worker. A reservation holds only while
    /// the worker is connected.
    pub(super) fn is_reserved_for(&self, job: &Job, worker: &LastWorker) -> bool {
        let Some((task, workers)) = job.task().zip(self.batch.sticky_workers.as_ref()) else {
            return false;
        };
        job.sticky_until(worker)
            .is_some_and(|until| self.batch.now < until)
            && (!job.state.policy.has_named_provider || task.provider == worker.agent)
            && workers.is_connected(worker, &task.capability)
    }

    /// Returns whether a worker of this process may take the job. A job that a process keeps in its
    /// memory waits for that process. If the process is not connected, it gets time to come back.
    pub(super) fn suits_process(&self, job: &Job, process: Option<ProcessKey>) -> bool {
        let processes = &job.state.processes;
        let Some((keeper, task)) = processes.keeper.zip(job.task()) else {
            return !processes.excludes(process);
        };

        let serving = self.batch.serving;
        let grace_ends_at = task
            .queue
            .available_at
            .max(serving.since)
            .plus_ms(serving.grace_ms);
        let workers = self.batch.sticky_workers.as_ref();
        let is_reserved = self.batch.now < grace_ends_at
            || workers.is_some_and(|workers| workers.is_keeper_connected(keeper, &task.capability));
        process == Some(keeper.process) || !is_reserved
    }

    pub(super) fn is_same_worker(&self, worker_id: u64, worker: &LastWorker) -> bool {
        self.batch
            .workers
            .get(&worker_id)
            .is_some_and(|free_worker| {
                worker.is_same_worker(free_worker.worker.agent, free_worker.filter.name.as_deref())
            })
    }

    /// For each conversation turn that was just claimed, records the worker on the conversation.
    /// This costs no extra SQL statement, because a claim rewrites the conversation's row anyway.
    pub(super) fn record_workers_on_conversations(&mut self) {
        let is_claimed = |job: &&Job| {
            job.effects
                .iter()
                .any(|effect| matches!(effect, JobEffect::Claimed(_)))
        };

        for job in self.jobs.values().filter(is_claimed) {
            let Some(conversation) = job
                .conversation_if_turn()
                .and_then(|id| self.relations.conversations.get_mut(&id))
            else {
                continue;
            };

            let named_worker = job.record().and_then(|record| record.last_worker());
            if let Some(worker) = named_worker {
                conversation.last_worker = Some(worker.inherited());
            } else if let Some(earlier_worker) = &mut conversation.last_worker {
                // The new worker has no name, so clear the name of the earlier worker. An empty
                // name matches no worker. Whichever worker runs the conversation's next turn is
                // therefore told that a different worker ran the previous turn.
                earlier_worker.name.clear();
            }
        }
    }
}
