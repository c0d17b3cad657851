//! The streams that a lone node has stored with their tasks, and that nobody has used yet. They are known to be empty,
//! so opening one needs neither a read nor a claim. One that is forgotten here is opened from the store like any other.

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::record::{Task, TaskParties};

use crate::ports::store::StreamHead;
use crate::runtime::cache::Cache;

const UNOPENED_MAX: usize = 4_096;

pub(super) struct Unopened(Cache<TaskId, Box<Task>>);

impl Unopened {
    pub fn new() -> Self {
        Self(Cache::new(UNOPENED_MAX))
    }

    pub fn add(&self, task: &Task) {
        self.0.insert(task.id, Box::new(task.without_input()));
    }

    pub fn update(&self, task: &Task) {
        if task.status.is_final() {
            self.0.remove(&task.id);
        } else {
            self.0.with(&task.id, |known| {
                // A batch of its own may be announced after a later one of the dispatcher.
                if task.supersedes(known) {
                    **known = task.without_input();
                }
            });
        }
    }

    pub fn parties(&self, task: TaskId) -> Option<TaskParties> {
        self.0.with(&task, |task| task.parties())
    }

    /// Returns the stream's head to the first caller only, who then writes under the epoch that the stream was created
    /// with.
    pub fn take(&self, task: TaskId) -> Option<StreamHead> {
        let task = *self.0.remove(&task)?;
        Some(StreamHead {
            epoch: 0,
            task,
            last_seq: 0,
            newest: Vec::new(),
            first_seq: 1,
            producer_node: None,
        })
    }

    pub fn clear(&self) {
        self.0.clear();
    }
}
