//! A cache of the streams that this node has created together with their tasks, and that nobody has
//! used yet. Such a stream is known to be empty and to be owned by this node, so opening it needs
//! no store call. A stream that is evicted from the cache is opened from the store like any other.

use muster_platform::cache::Cache;
use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::{Task, TaskParties};

const UNOPENED_MAX: usize = 4_096;

pub(super) enum UnopenedTask {
    Current(Box<Task>),
    /// Another node has changed the task.
    Outdated,
}

pub(super) struct UnopenedStreams(Cache<TaskId, UnopenedTask>);

impl UnopenedStreams {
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
            self.0.with(&task.id, |cached| match cached {
                // Updates from different transactions can arrive out of order, so an older record
                // must not replace a newer one.
                UnopenedTask::Current(cached) if task.supersedes(cached) => {
                    **cached = task.without_input()
                }
                _ => {}
            });
        }
    }

    pub fn mark_outdated(&self, task: TaskId) {
        self.0
            .with(&task, |cached| *cached = UnopenedTask::Outdated);
    }

    pub fn parties(&self, task: TaskId) -> Option<TaskParties> {
        self.0.with(&task, |cached| match cached {
            UnopenedTask::Current(task) => Some(task.parties()),
            UnopenedTask::Outdated => None,
        })?
    }

    /// Removes a task from the cache and returns it. Only one caller can get the task. That caller
    /// may write to the stream without first taking ownership in the store.
    pub fn take(&self, task: TaskId) -> Option<UnopenedTask> {
        self.0.remove(&task)
    }

    pub fn clear(&self) {
        self.0.clear();
    }
}
