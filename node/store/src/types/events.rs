//! Filters for the external events that tasks have received.

use muster_protocol::base::ids::{AgentId, UserId};
use muster_protocol::tasks::record::tags::Tags;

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
