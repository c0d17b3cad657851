//! What a task knows about the worker processes that have run it.
//!
//! A process runs one version of the handler's code, so a process that has once failed to match the
//! task's step records is not asked again. A process can also *keep* a task that waits inside a step:
//! the task is parked, but its handler stays in that process's memory, and so needs no replay.

use serde::{Deserialize, Serialize};

use crate::base::idempotency::short_hash;
use crate::base::ids::AgentId;
use crate::base::json::is_default;

/// A task remembers this many of the processes that have failed to match it.
const MISMATCHED_MAX: usize = 64;

/// Identifies a worker process. It includes the agent, so nobody can pose as another agent's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessKey(pub u64);

impl ProcessKey {
    #[must_use]
    pub fn new(agent: AgentId, process_id: &str) -> Self {
        Self(short_hash(&[agent.as_bytes(), process_id.as_bytes()]))
    }
}

/// The process that keeps a parked task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keeper {
    pub agent: AgentId,
    pub process: ProcessKey,
    /// The attempt that parked the task.
    pub attempt: u32,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskProcesses {
    /// The process of the newest claim, if its worker has named one.
    #[serde(skip_serializing_if = "is_default")]
    pub current: Option<ProcessKey>,
    /// Set if one process has written all of the task's step records.
    #[serde(skip_serializing_if = "is_default")]
    sole_writer: Option<ProcessKey>,
    /// The processes that have failed to match the step records, oldest first.
    #[serde(skip_serializing_if = "is_default")]
    mismatched: Vec<ProcessKey>,
    #[serde(skip_serializing_if = "is_default")]
    pub keeper: Option<Keeper>,
}

impl TaskProcesses {
    /// Notes that the current process has written step records.
    pub(super) fn note_writer(&mut self, had_records: bool) {
        if !had_records {
            self.sole_writer = self.current;
        } else if self.sole_writer != self.current {
            self.sole_writer = None;
        }
    }

    /// Returns whether other code than the current process's may have written some of the records.
    pub(super) fn may_other_code_match(&self) -> bool {
        self.current.is_some() && self.sole_writer != self.current
    }

    /// Excludes the current process. Returns `false` if an earlier one had to be forgotten for that.
    pub(super) fn note_mismatch(&mut self) -> bool {
        self.mismatched.extend(self.current);
        let has_room = self.mismatched.len() <= MISMATCHED_MAX;
        if !has_room {
            self.mismatched.remove(0);
        }
        has_room
    }

    pub(super) fn forget_mismatches(&mut self) {
        self.mismatched.clear();
    }

    /// Returns whether a worker must not claim the task. A worker that names no process could be one
    /// that has failed to match.
    #[must_use]
    pub fn excludes(&self, process: Option<ProcessKey>) -> bool {
        match process {
            Some(process) => self.mismatched.contains(&process),
            None => !self.mismatched.is_empty(),
        }
    }

    /// Returns whether the newest claim went to the process that keeps the task.
    pub(super) fn is_with_keeper(&self) -> bool {
        self.keeper
            .is_some_and(|keeper| Some(keeper.process) == self.current)
    }
}
