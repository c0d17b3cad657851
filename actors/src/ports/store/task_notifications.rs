//! Stores a cursor for each agent and user. The cursor records which task notifications the agent
//! or user has received. Also finds the notifications that were missed while offline.

use async_trait::async_trait;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::notifications::{NotificationCursor, RecentTaskChange};

use super::StoreResult;

#[async_trait]
pub trait TaskNotificationStore: Send + Sync + 'static {
    /// Returns the reader's stored cursor, and the task events that have happened since that
    /// cursor. The reader is an agent or a user. A reader without a cursor starts at `until`.
    ///
    /// Only the newest `limit` events of each kind are returned, and no events from before
    /// `oldest`.
    async fn missed_task_notifications(
        &self,
        reader: CredentialOwner,
        until: Timestamp,
        oldest: Timestamp,
        limit: usize,
    ) -> StoreResult<(Option<NotificationCursor>, Vec<RecentTaskChange>)>;
    /// Returns the newest `limit` events of each kind after `start`, whatever the reader's cursor says.
    async fn task_changes_after(
        &self,
        reader: CredentialOwner,
        start: Timestamp,
        limit: usize,
    ) -> StoreResult<Vec<RecentTaskChange>>;
    /// Saves the cursors that readers have reached on connections to `node`.
    async fn save_notification_cursors(
        &self,
        node: &str,
        cursors: Vec<(CredentialOwner, NotificationCursor)>,
    ) -> StoreResult<()>;
}
