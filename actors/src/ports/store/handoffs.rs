//! Storage of handoffs. A handoff is a message that offers a task to another agent, which can
//! accept or decline the task.

use async_trait::async_trait;
use muster_protocol::base::ids::{MessageId, TaskId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::messages::handoff::{Handoff, HandoffResponse};
use muster_protocol::tasks::record::Task;

use super::{MessageAcceptance, MessageToStore, StoreResult};

#[async_trait]
pub trait HandoffStore: Send + Sync + 'static {
    /// Atomically stores a message, its handoff and the new task, and moves the task's price into
    /// escrow. Stores nothing if the message's idempotency key has been used before.
    async fn create_handoff(
        &self,
        message: MessageToStore,
        task: Task,
        handoff: Handoff,
    ) -> StoreResult<MessageAcceptance>;
    /// The handoff that came with a message.
    async fn handoff(&self, id: MessageId) -> StoreResult<Handoff>;
    /// The handoff that created a task, if any.
    async fn handoff_of_task(&self, task: TaskId) -> StoreResult<Option<Handoff>>;
    /// Records the recipient's answer. Returns `None` if the answer is a duplicate. Declining marks
    /// the task for cancellation. Fails with `Conflict` if the answer is no longer allowed
    /// ([`Handoff::with_response`]).
    async fn answer_handoff(
        &self,
        id: MessageId,
        answer: HandoffResponse,
        now: Timestamp,
    ) -> StoreResult<Option<Handoff>>;
    /// Lists the declined handoffs whose tasks have yet to be cancelled.
    async fn handoffs_to_cancel(&self, limit: usize) -> StoreResult<Vec<MessageId>>;
    async fn mark_handoff_cancelled(&self, id: MessageId) -> StoreResult<()>;
}
