//! The tasks that hosted agents are running on this node.
//!
//! A task that was running when its host was lost is a *suspect*, because it may have caused the
//! crash. It is retried alongside fewer other tasks, so that the guilty task can be identified. See
//! [`muster_protocol::tasks::lifecycle::suspects`].
//!
//! A *hosted agent* is a long-lived object with state, such as a chat room. Its code is a *class*,
//! and each named object of the class is an *instance*. A *host* is a process that runs the agent's
//! code.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use muster_protocol::base::ids::TaskId;
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::tasks::lifecycle::suspects::WorkerLoad;
use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct RunningTasks(Mutex<HashMap<TaskId, RunningHostedTask>>);

struct RunningHostedTask {
    /// The instance that runs the task.
    key: InstanceKey,
    /// `Some` if the task may have crashed its host and is now being retried. Such a task is called
    /// a suspect. The value is the maximum number of suspects that may run at once.
    suspect_limit: Option<u32>,
}

impl RunningHostedTask {
    fn new(key: &InstanceKey) -> Self {
        Self {
            key: key.clone(),
            suspect_limit: None,
        }
    }
}

impl RunningTasks {
    pub fn insert(&self, task_id: TaskId, key: &InstanceKey) {
        self.0.lock().insert(task_id, RunningHostedTask::new(key));
    }

    /// Adds a task, and returns `false` if it is already running.
    pub fn try_insert(&self, task_id: TaskId, key: &InstanceKey) -> bool {
        match self.0.lock().entry(task_id) {
            Entry::Vacant(entry) => {
                entry.insert(RunningHostedTask::new(key));
                true
            }
            Entry::Occupied(_) => false,
        }
    }

    pub fn remove(&self, task_id: TaskId) {
        self.0.lock().remove(&task_id);
    }

    pub fn has_any_in(&self, key: &InstanceKey) -> bool {
        self.0.lock().values().any(|task| task.key == *key)
    }

    /// Counts the tasks and the suspects that an instance is running.
    pub fn load(&self, key: &InstanceKey) -> WorkerLoad {
        load_of(&self.0.lock(), key)
    }

    /// Marks a task as a suspect, which is a task that is being retried because it may have crashed
    /// its host. `limit` is how many suspects may run at once, and `None` clears the mark. Returns
    /// `false`, and changes nothing, if the instance is already running too many suspects.
    pub fn try_set_suspect_limit(
        &self,
        task_id: TaskId,
        key: &InstanceKey,
        limit: Option<u32>,
    ) -> bool {
        let mut tasks = self.0.lock();
        let is_admitted = load_of(&tasks, key).can_take(limit);
        if is_admitted && let Some(task) = tasks.get_mut(&task_id) {
            task.suspect_limit = limit;
        }
        is_admitted
    }
}

fn load_of(tasks: &HashMap<TaskId, RunningHostedTask>, key: &InstanceKey) -> WorkerLoad {
    let in_instance = tasks.values().filter(|task| task.key == *key);
    WorkerLoad::from_suspect_limits(in_instance.map(|task| task.suspect_limit))
}
