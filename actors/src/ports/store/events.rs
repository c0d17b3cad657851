//! Reads of tasks' events, and storage of their callback URLs. Batches write the events.

use async_trait::async_trait;
use muster_protocol::agents::account::Secret;
use muster_protocol::base::ids::{AgentId, TaskId, UserId};
use muster_protocol::tasks::events::event::StoredEvent;
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::tags::Tags;

use super::StoreResult;

/// Which of a task's events to list.
#[derive(Clone, Debug, Default)]
pub struct EventFilter {
    pub name: Option<String>,
    /// Only those with a higher number.
    pub after: u32,
    pub only_untaken: bool,
}

/// The tasks that an event for some tags reaches. With neither a client nor an owner, they are
/// anybody's.
#[derive(Clone, Debug)]
pub struct Recipients {
    /// Matches its tasks, and their descendants that `owner` has too.
    pub client: Option<AgentId>,
    pub owner: Option<UserId>,
    pub tags: Tags,
}

#[async_trait]
pub trait EventStore: Send + Sync + 'static {
    /// The first events that match, as many as suit one response; none only if there are none.
    async fn task_events(
        &self,
        task: TaskId,
        status: TaskStatus,
        filter: EventFilter,
    ) -> StoreResult<Vec<StoredEvent>>;

    /// The newest events, oldest first, each with only the beginning of its body.
    async fn event_previews(
        &self,
        task: TaskId,
        status: TaskStatus,
        limit: usize,
    ) -> StoreResult<Vec<StoredEvent>>;

    /// The next tasks that are open, or that a failure has stopped and no retry has continued. They
    /// come oldest first, each with its client's owner.
    async fn event_recipients(
        &self,
        recipients: Recipients,
        after: [u8; 16],
        limit: usize,
    ) -> StoreResult<Vec<(TaskId, Option<UserId>)>>;

    /// The secret of a task's callback URL for a name, which is `new` unless it has one.
    /// `NotFound`: the task has ended. `LimitReached`: it has `count_max` others.
    async fn callback_secret(
        &self,
        task: TaskId,
        name: String,
        new: Secret,
        count_max: usize,
    ) -> StoreResult<String>;

    /// The task and the name that a callback URL reaches.
    async fn callback_target(&self, secret: String) -> StoreResult<(TaskId, String)>;
}
