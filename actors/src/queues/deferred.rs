//! The commands that the store has left out of a batch, because another transaction keeps a lock
//! that they need. They join each following batch, ahead of newer commands, so a task's events stay
//! in order.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::ids::TaskId;
use muster_protocol::queues::batch::Batch;
use muster_protocol::tasks::lifecycle::event::Event;

use super::command::{Command, Replies};
use super::worker_table::WorkerTable;

/// The pause before a batch that has nothing but deferred commands.
pub(super) const RETRY: Duration = Duration::from_millis(25);
/// A command keeps a share that other callers need too. When enough wait to fill one, they are
/// refused sooner.
const CROWDED: usize = super::submissions::WAITING_PER_OWNER;

#[derive(Default)]
pub(super) struct Deferred {
    commands: Vec<(TaskId, Command)>,
    /// When each task's commands began to wait.
    since_ms: HashMap<TaskId, u64>,
    last_try_ms: u64,
}

impl Deferred {
    pub fn is_due(&self, now_ms: u64) -> bool {
        !self.commands.is_empty()
            && Duration::from_millis(now_ms.saturating_sub(self.last_try_ms)) >= RETRY
    }

    /// Takes the commands for `blocked` out of a batch's replies.
    pub fn keep(
        &mut self,
        batch: &Batch,
        replies: &mut Replies,
        blocked: &HashSet<TaskId>,
        now_ms: u64,
    ) {
        self.since_ms = blocked
            .iter()
            .map(|task| (*task, self.since_ms.get(task).copied().unwrap_or(now_ms)))
            .collect();
        self.last_try_ms = now_ms;
        if blocked.is_empty() {
            return;
        }

        let new_job = |id: TaskId| {
            batch
                .new_jobs
                .iter()
                .find(|job| job.id == id)
                .cloned()
                .map(Box::new)
        };

        for ((task, event), reply) in batch.events.iter().zip(std::mem::take(&mut replies.events)) {
            let command = match event.new_child().and_then(new_job) {
                _ if !blocked.contains(task) => {
                    replies.events.push(reply);
                    continue;
                }
                // The sweeper finds these again, and must not wait for them meanwhile.
                _ if matches!(event, Event::Tick | Event::HolderLost { .. }) => {
                    reply.send(Err(ErrorCode::StoreUnavailable.into()));
                    continue;
                }
                _ if reply.requester().is_none() && self.has_event(*task, event) => continue,
                Some(child) => Command::AddChild(child, *task, event.clone(), reply),
                None => Command::Apply(*task, event.clone(), reply),
            };
            self.commands.push((*task, command));
        }

        for (task, reply) in replies
            .tasks
            .extract_if(.., |(task, _)| blocked.contains(task))
        {
            self.commands
                .extend(new_job(task).map(|job| (task, Command::AddTask(job, reply))));
        }

        for (turn, reply) in batch
            .new_turns
            .iter()
            .zip(std::mem::take(&mut replies.turns))
        {
            if blocked.contains(&turn.job.id) {
                self.commands
                    .push((turn.job.id, Command::AddTurn(Box::new(turn.clone()), reply)));
            } else {
                replies.turns.push(reply);
            }
        }
    }

    fn has_event(&self, task: TaskId, event: &Event) -> bool {
        self.commands.iter().any(|(id, command)| {
            *id == task && matches!(command, Command::Apply(_, kept, _) if kept == event)
        })
    }

    /// Adds the commands to a batch that is still empty. Those whose callers have waited for
    /// `timeout_ms` are refused.
    pub fn move_to(
        &mut self,
        batch: &mut Batch,
        replies: &mut Replies,
        workers: &mut WorkerTable,
        (now_ms, timeout_ms): (u64, u64),
    ) {
        let timeout_ms = if self.commands.len() >= CROWDED {
            timeout_ms / 4
        } else {
            timeout_ms
        };
        let overdue: HashSet<TaskId> = self
            .since_ms
            .extract_if(|_, since_ms| now_ms >= *since_ms + timeout_ms)
            .map(|(task, _)| task)
            .collect();

        // The answer to this also undoes a refused call that was to end the claim.
        overdue.iter().for_each(|task| workers.confirm(*task));
        for (task, command) in self.commands.drain(..) {
            batch.deferred.insert(task);
            let refusal = overdue
                .contains(&task)
                .then(|| ErrorCode::StoreUnavailable.into());
            match (command, refusal) {
                (Command::Apply(.., reply) | Command::AddChild(.., reply), Some(refusal))
                    if reply.requester().is_some() =>
                {
                    reply.send(Err(refusal))
                }
                (Command::AddTask(_, reply), Some(refusal)) => reply.send(Err(refusal)),
                (Command::AddTurn(_, reply), Some(refusal)) => reply.send(Err(refusal)),
                (Command::Apply(_, event, reply), _) => {
                    workers.add_event(batch, task, event);
                    replies.events.push(reply);
                }
                (Command::AddChild(job, _, event, reply), _) => {
                    batch.new_jobs.push(*job);
                    batch.events.push((task, event));
                    replies.events.push(reply);
                }
                (Command::AddTask(job, reply), _) => {
                    batch.new_jobs.push(*job);
                    replies.tasks.push((task, reply));
                }
                (Command::AddTurn(turn, reply), _) => {
                    batch.new_turns.push(*turn);
                    replies.turns.push(reply);
                }
                _ => {}
            }
        }
    }
}
