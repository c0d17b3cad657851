//! The streams that this node has stored with their tasks, and that nobody has used yet. They are
//! known to be empty and to belong to this node, so opening one needs no claim. One that is
//! forgotten here is opened from the store like any other.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::{Task, TaskParties};

use crate::runtime::cache::Cache;

const UNOPENED_MAX: usize = 4_096;

pub(super) enum UnopenedTask {
    Current(Box<Task>),
    /// Another node has changed the task.
    Outdated,
}

pub(super) struct Unopened(Cache<TaskId, UnopenedTask>);

impl Unopened {
    pub fn new() -> Self {
        Self(Cache::new(UNOPENED_MAX))
    }

    pub fn add(&self, task: &Task) {
        self.0.insert(
            task.id,
            UnopenedTask::Current(Box::new(task.without_input())),
        );
    }

    pub fn update(&self, task: &Task) {
        if task.status.is_final() {
            self.0.remove(&task.id);
        } else {
            self.0.with(&task.id, |known| match known {
                // A batch of its own may be announced after a later one of the dispatcher.
                UnopenedTask::Current(known) if task.supersedes(known) => {
                    **known = task.without_input()
                }
                _ => {}
            });
        }
    }

    pub fn outdate(&self, task: TaskId) {
        self.0.with(&task, |known| *known = UnopenedTask::Outdated);
    }

    pub fn parties(&self, task: TaskId) -> Option<TaskParties> {
        self.0.with(&task, |known| match known {
            UnopenedTask::Current(task) => Some(task.parties()),
            UnopenedTask::Outdated => None,
        })?
    }

    /// Only the first caller gets the task, and may then write under the epoch that the stream was
    /// created with.
    pub fn take(&self, task: TaskId) -> Option<UnopenedTask> {
        self.0.remove(&task)
    }

    pub fn clear(&self) {
        self.0.clear();
    }
}
