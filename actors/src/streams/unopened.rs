//! The streams that a lone node has stored with their tasks, and that nobody has used yet. They are known to be empty,
//! so opening one needs neither a read nor a claim. One that is forgotten here is opened from the store like any other.

use std::collections::BTreeMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::tasks::task::{Task, TaskParties};
use parking_lot::Mutex;

use crate::ports::store::StreamHead;

const UNOPENED_MAX: usize = 4_096;

#[derive(Default)]
pub(super) struct Unopened(Mutex<BTreeMap<TaskId, Box<Task>>>);

impl Unopened {
    pub fn add(&self, task: &Task) {
        let mut tasks = self.0.lock();
        if tasks.len() >= UNOPENED_MAX {
            // Ids begin with their time, so this is the oldest.
            tasks.pop_first();
        }
        tasks.insert(task.id, Box::new(task.without_input()));
    }

    pub fn update(&self, task: &Task) {
        let mut tasks = self.0.lock();
        if task.status.is_final() {
            tasks.remove(&task.id);
        } else if let Some(known) = tasks.get_mut(&task.id) {
            **known = task.without_input();
        }
    }

    pub fn parties(&self, task: TaskId) -> Option<TaskParties> {
        self.0.lock().get(&task).map(|task| task.parties())
    }

    /// The stream's head, once: whoever takes it writes under the epoch that the stream was created with.
    pub fn take(&self, task: TaskId) -> Option<StreamHead> {
        let task = *self.0.lock().remove(&task)?;
        Some(StreamHead { epoch: 0, task, last_seq: 0, newest: Vec::new(), first_seq: 1 })
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}
