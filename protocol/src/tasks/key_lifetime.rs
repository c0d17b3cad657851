//! Decides how long a task keeps the idempotency key of the request that created it.
//!
//! An *order* is a task that another owner's agent runs or may run. If the key of an order expired,
//! a buyer that repeats its request would buy the same work again.

use super::record::queue_record::QueueAudience;
use super::record::{Side, Task};
use crate::base::idempotency::KEY_RETENTION_MS;
use crate::base::ids::UserId;
use crate::base::time::Timestamp;

impl Task {
    /// Returns whether a request with this task's key still returns this task. An order and a child
    /// keep their key for as long as they exist. Any other task keeps it for a day.
    #[must_use]
    pub fn holds_key(&self, provider_owner: Option<UserId>, now: Timestamp) -> bool {
        now.ms_since(self.created_at) <= KEY_RETENTION_MS
            || self.parent().is_some()
            || self.may_be_order(provider_owner)
    }

    /// The provider is unknown while the task waits in a shared queue, and after the provider has
    /// been erased. Only the audience can then rule out another owner.
    fn may_be_order(&self, provider_owner: Option<UserId>) -> bool {
        let audience = self.queue.as_ref().map(|record| record.options.audience);
        if matches!(audience, Some(QueueAudience::Owner(_))) {
            return false;
        }

        let provider = Side {
            agent: self.provider,
            owner: provider_owner,
        };
        !provider.trusts(&self.client_viewer())
    }
}
