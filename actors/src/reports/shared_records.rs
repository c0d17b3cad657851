//! Remembers the agents whose step records have passed to another owner's worker, for the alert
//! `records_shared`. The task gets a warning too, but such an agent may no longer read the task.

use std::collections::HashMap;

use muster_protocol::base::ids::{AgentId, TaskId};
use muster_protocol::base::time::Timestamp;
use parking_lot::Mutex;

/// The maximum number of agents that are remembered. The log names all of them.
const AGENTS_MAX: usize = 10_000;
/// An alert names at most this many tasks.
const TASKS_NAMED_MAX: usize = 20;

#[derive(Default)]
struct SharedTasks {
    /// Newest first.
    ids: Vec<TaskId>,
    last_at: Timestamp,
    is_announced: bool,
}

#[derive(Default)]
pub(crate) struct SharedRecordsChanges {
    pub with_new_tasks: Vec<AgentId>,
    pub expired: Vec<AgentId>,
}

#[derive(Default)]
pub(crate) struct SharedRecords {
    by_author: Mutex<HashMap<AgentId, SharedTasks>>,
}

impl SharedRecords {
    pub(crate) fn record(&self, author: AgentId, task: TaskId, now: Timestamp) {
        tracing::warn!(agent = %author, %task, "an agent's step records have passed to another owner's worker");

        let mut by_author = self.by_author.lock();
        if by_author.len() >= AGENTS_MAX && !by_author.contains_key(&author) {
            return;
        }

        let tasks = by_author.entry(author).or_default();
        tasks.ids.retain(|id| *id != task);
        tasks.ids.insert(0, task);
        tasks.ids.truncate(TASKS_NAMED_MAX);
        tasks.last_at = now;
        tasks.is_announced = false;
    }

    pub(crate) fn tasks_of(&self, author: AgentId) -> Option<Vec<TaskId>> {
        Some(self.by_author.lock().get(&author)?.ids.clone())
    }

    /// Returns the agents whose alerts have to change since the last call.
    pub(crate) fn take_changes(&self, expired_before: Timestamp) -> SharedRecordsChanges {
        let mut changes = SharedRecordsChanges::default();
        let mut by_author = self.by_author.lock();
        for (author, _) in by_author.extract_if(|_, tasks| tasks.last_at < expired_before) {
            changes.expired.push(author);
        }

        for (author, tasks) in by_author.iter_mut() {
            if !tasks.is_announced {
                tasks.is_announced = true;
                changes.with_new_tasks.push(*author);
            }
        }
        changes
    }
}
