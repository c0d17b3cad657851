//! Storage of task handoffs.

use async_trait::async_trait;
use muster_protocol::base::ids::{MessageId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::{Answer, Handoff};
use muster_protocol::tasks::record::Task;

use super::{Accepted, NewMessage, StoreResult};

#[async_trait]
pub trait HandoffStore: Send + Sync + 'static {
    /// Atomically stores a message, its handoff and the new task, and posts the task's escrow.
    /// Stores nothing if the message's idempotency key is known.
    async fn create_handoff(
        &self,
        message: NewMessage,
        task: Task,
        handoff: Handoff,
    ) -> StoreResult<Accepted>;
    /// The handoff that came with a message.
    async fn handoff(&self, id: MessageId) -> StoreResult<Handoff>;
    /// The handoff that created a task, if any.
    async fn handoff_of_task(&self, task: TaskId) -> StoreResult<Option<Handoff>>;
    /// Records the recipient's answer, or returns `None` for a repeat. Declining marks the task for
    /// cancellation. `Conflict`: the answer is no longer allowed ([`Handoff::answered`]).
    async fn answer_handoff(
        &self,
        id: MessageId,
        answer: Answer,
        now: Timestamp,
    ) -> StoreResult<Option<Handoff>>;
    /// Declined handoffs whose tasks are to be cancelled.
    async fn handoffs_to_cancel(&self, limit: usize) -> StoreResult<Vec<MessageId>>;
    async fn handoff_cancelled(&self, id: MessageId) -> StoreResult<()>;
}
