//! Retries deferred commands. The store defers a command, and leaves it out of the dispatcher's
//! batch, if another transaction holds a lock that the command needs.
//!
//! Deferred commands are added to later batches ahead of newer commands, so each task's events stay
//! in order.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::JobEvent;

use super::command::{BatchReplies, DispatcherCommand};
use super::worker_table::WorkerTable;

/// The pause before a batch that contains only deferred commands.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(25);
/// Once this many commands are deferred, they get a shorter timeout. The number equals the limit on
/// how many new tasks one owner may have waiting for a batch. Deferred commands count towards that
/// limit, so with the full timeout they could block the owner's new tasks.
const CROWDED_COMMAND_COUNT: usize = super::submissions::WAITING_PER_OWNER;

#[derive(Default)]
pub(super) struct DeferredCommands {
    commands: Vec<(TaskId, DispatcherCommand)>,
    /// When each task's commands began to wait.
    since_ms: HashMap<TaskId, u64>,
    last_try_ms: u64,
}

impl DeferredCommands {
    pub fn is_due(&self, now_ms: u64) -> bool {
        !self.commands.is_empty()
            && Duration::from_millis(now_ms.saturating_sub(self.last_try_ms)) >= RETRY_DELAY
    }

    /// Saves the commands of the `blocked` tasks for a later batch, and removes their callers from
    /// `replies`.
    pub fn defer(
        &mut self,
        batch: &Batch,
        replies: &mut BatchReplies,
        blocked: &HashSet<TaskId>,
        now_ms: u64,
    ) {
        self.since_ms = blocked
            .iter()
            .map(|task_id| {
                (
                    *task_id,
                    self.since_ms.get(task_id).copied().unwrap_or(now_ms),
                )
            })
            .collect();
        self.last_try_ms = now_ms;
        if blocked.is_empty() {
            return;
        }

        let find_new_job = |id: TaskId| {
            batch
                .new_jobs
                .iter()
                .find(|job| job.id == id)
                .cloned()
                .map(Box::new)
        };

        for ((task_id, event), reply) in
            batch.events.iter().zip(std::mem::take(&mut replies.events))
        {
            if !blocked.contains(task_id) {
                replies.events.push(reply);
                continue;
            }

            // Do not defer a timeout check (`Tick`) or the report of a dead node. The sweeper, the
            // periodic job that sends these events, waits for the reply and would be blocked. It
            // will find the task again on its next run.
            if matches!(event, JobEvent::Tick | JobEvent::NodeLost { .. }) {
                reply.send(Err(ErrorCode::StoreUnavailable.into()));
                continue;
            }

            // Drop a duplicate event if nobody waits for its reply.
            let is_redundant = reply.requester().is_none() && self.has_event(*task_id, event);
            if is_redundant {
                continue;
            }

            let command = match event.new_child().and_then(find_new_job) {
                Some(child) => DispatcherCommand::AddChild(child, *task_id, event.clone(), reply),
                None => DispatcherCommand::ApplyEvent(*task_id, event.clone(), reply),
            };
            self.commands.push((*task_id, command));
        }

        for (task_id, reply) in replies
            .tasks
            .extract_if(.., |(task_id, _)| blocked.contains(task_id))
        {
            if let Some(job) = find_new_job(task_id) {
                self.commands
                    .push((task_id, DispatcherCommand::AddTask(job, reply)));
            }
        }

        for (turn, reply) in batch
            .new_turns
            .iter()
            .zip(std::mem::take(&mut replies.turns))
        {
            if blocked.contains(&turn.job.id) {
                self.commands.push((
                    turn.job.id,
                    DispatcherCommand::AddTurn(Box::new(turn.clone()), reply),
                ));
            } else {
                replies.turns.push(reply);
            }
        }
    }

    fn has_event(&self, task_id: TaskId, event: &JobEvent) -> bool {
        self.commands.iter().any(|(id, command)| {
            *id == task_id && matches!(command, DispatcherCommand::ApplyEvent(_, deferred_event, _) if deferred_event == event)
        })
    }

    /// Moves the deferred commands into a batch that is still empty. A command whose caller has
    /// waited for `timeout_ms` fails instead.
    pub fn move_to_batch(
        &mut self,
        batch: &mut Batch,
        replies: &mut BatchReplies,
        workers: &mut WorkerTable,
        now_ms: u64,
        timeout_ms: u64,
    ) {
        let timeout_ms = if self.commands.len() >= CROWDED_COMMAND_COUNT {
            timeout_ms / 4
        } else {
            timeout_ms
        };
        let timed_out: HashSet<TaskId> = self
            .since_ms
            .extract_if(|_, since_ms| now_ms >= *since_ms + timeout_ms)
            .map(|(task_id, _)| task_id)
            .collect();

        // A request that timed out may have been a worker's request to end its claim (its right to
        // run the task). In that case, the worker table has marked the claim as ending, and the
        // mark must be removed. `confirm_claim` removes it by checking the claim against the store.
        for task_id in &timed_out {
            workers.confirm_claim(*task_id);
        }

        for (task_id, command) in self.commands.drain(..) {
            batch.deferred.insert(task_id);
            let refusal = timed_out
                .contains(&task_id)
                .then(|| ErrorCode::StoreUnavailable.into());
            match (command, refusal) {
                (
                    DispatcherCommand::ApplyEvent(.., reply)
                    | DispatcherCommand::AddChild(.., reply),
                    Some(refusal),
                ) if reply.requester().is_some() => reply.send(Err(refusal)),
                (DispatcherCommand::AddTask(_, reply), Some(refusal)) => reply.send(Err(refusal)),
                (DispatcherCommand::AddTurn(_, reply), Some(refusal)) => reply.send(Err(refusal)),
                (DispatcherCommand::ApplyEvent(_, event, reply), _) => {
                    workers.add_event(batch, task_id, event);
                    replies.events.push(reply);
                }
                (DispatcherCommand::AddChild(job, _, event, reply), _) => {
                    batch.new_jobs.push(*job);
                    batch.events.push((task_id, event));
                    replies.events.push(reply);
                }
                (DispatcherCommand::AddTask(job, reply), _) => {
                    batch.new_jobs.push(*job);
                    replies.tasks.push((task_id, reply));
                }
                (DispatcherCommand::AddTurn(turn, reply), _) => {
                    batch.new_turns.push(*turn);
                    replies.turns.push(reply);
                }
                _ => {}
            }
        }
    }
}
