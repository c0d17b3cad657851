//! Stores the position up to which each agent and user has received task notifications, and finds
//! the notifications that they missed while offline.

use async_trait::async_trait;
use muster_protocol::agents::account::CredentialOwner;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::notifications::{NotificationCursor, RecentTaskChange};

use super::StoreResult;

#[async_trait]
pub trait TaskNotificationStore: Send + Sync + 'static {
    /// Returns the reader's stored cursor, if any, and the reader's task events since that cursor,
    /// limited to the newest `limit` of each kind. For a reader without a cursor, `until` is the
    /// starting point. Events before `oldest` are never returned.
    async fn missed_task_notifications(
        &self,
        reader: CredentialOwner,
        until: Timestamp,
        oldest: Timestamp,
        limit: usize,
    ) -> StoreResult<(Option<NotificationCursor>, Vec<RecentTaskChange>)>;
    /// Saves the cursors that readers have reached on connections to `node`.
    async fn save_notification_cursors(
        &self,
        node: &str,
        cursors: Vec<(CredentialOwner, NotificationCursor)>,
    ) -> StoreResult<()>;
}
