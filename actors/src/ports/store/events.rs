//! Reads the external events that tasks have received, and stores the callback URLs through which
//! other systems send such events. The queues' transactions write the events.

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
    /// Lists only the events with a higher number than this.
    pub after: u32,
    /// Lists only the events that the task's handler has not consumed yet.
    pub only_unconsumed: bool,
}

/// Selects the recipients of an event that is sent to all tasks with certain tags. If neither
/// `client` nor `owner` is set, the tasks of all users match.
#[derive(Clone, Debug)]
pub struct EventRecipients {
    /// Matches the tasks that this agent submitted. A descendant of such a task matches too, but
    /// only if an agent of the user `owner` submitted the descendant.
    pub client: Option<AgentId>,
    pub owner: Option<UserId>,
    pub tags: Tags,
}

#[async_trait]
pub trait EventStore: Send + Sync + 'static {
    /// Returns the first matching events, as many as fit in one response. The result is empty only
    /// if no event matches.
    async fn task_events(
        &self,
        task: TaskId,
        status: TaskStatus,
        filter: EventFilter,
    ) -> StoreResult<Vec<StoredEvent>>;

    /// Returns the number of an open task's newest event, or 0 if there is none. Events that are
    /// erased or withheld count too.
    async fn last_event_number(&self, task: TaskId) -> StoreResult<u32>;

    /// Returns the newest events, oldest first, each with only the beginning of its body.
    async fn event_previews(
        &self,
        task: TaskId,
        status: TaskStatus,
        limit: usize,
    ) -> StoreResult<Vec<StoredEvent>>;

    /// Returns the next page of tasks that should receive an event, oldest first. Each task comes
    /// with the owner of the agent that submitted it. The recipients are open tasks, and also tasks
    /// that were stopped by a failure and have not been retried yet.
    async fn event_recipients(
        &self,
        recipients: EventRecipients,
        after: [u8; 16],
        limit: usize,
    ) -> StoreResult<Vec<(TaskId, Option<UserId>)>>;

    /// Returns the secret of a task's callback URL for one event name. If there is no such URL yet,
    /// one is created with the secret `new`. Fails with `NotFound` if the task has ended, and with
    /// `LimitReached` if the task already has `count_max` URLs.
    async fn callback_secret(
        &self,
        task: TaskId,
        name: String,
        new: Secret,
        count_max: usize,
    ) -> StoreResult<String>;

    /// Returns the task and the event name of a callback URL.
    async fn callback_target(&self, secret: String) -> StoreResult<(TaskId, String)>;
}
