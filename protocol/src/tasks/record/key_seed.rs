//! A worker derives each step's idempotency key from the task's *key seed*. A step that is repeated
//! because its record was lost, as after a restore, therefore has the same key as before. The seed
//! changes only if somebody asks for finished steps to run again.

use super::Task;
use crate::base::idempotency::derive_id;
use crate::base::ids::TaskId;

#[must_use]
pub fn derive_key_seed(origin: TaskId, name: &[u8]) -> TaskId {
    TaskId::from_bytes(derive_id(&[origin.as_bytes(), name]))
}

impl Task {
    #[must_use]
    pub fn key_seed(&self) -> TaskId {
        self.queue.key_seed.unwrap_or(self.id)
    }

    /// Returns the seed for the task that this one causes by sending something to `target` under the
    /// idempotency key `key`. The target is an agent or a conversation.
    #[must_use]
    pub fn key_seed_for_sent(&self, target: &[u8; 16], key: &str) -> TaskId {
        let seed_for_target = derive_key_seed(self.key_seed(), target);
        derive_key_seed(seed_for_target, key.as_bytes())
    }

    /// Gives a new task the seed with which it continues `previous`. If it repeats finished steps, the
    /// seed also depends on the task's own, and so differs from that of any other such task.
    pub fn continue_key_seed(&mut self, previous: &Self, repeats_steps: bool) {
        let mut seed = previous.key_seed();
        if repeats_steps {
            seed = derive_key_seed(seed, self.key_seed().as_bytes());
        }
        self.set_key_seed(seed);
    }

    /// Call this for a task that would be created again, with another id, if the store lost it.
    pub fn set_key_seed(&mut self, seed: TaskId) {
        self.queue.key_seed = Some(seed);
    }
}
