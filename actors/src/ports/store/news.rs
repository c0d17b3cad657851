//! Storage of how far agents and users have received task notifications, and queries for what they
//! missed.

use async_trait::async_trait;
use muster_protocol::agents::account::Owner;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::news::{NoticeCursor, TaskNews};

use super::StoreResult;

#[async_trait]
pub trait NewsStore: Send + Sync + 'static {
    /// Returns the reader's stored cursor, if any, and its task events since: the newest `limit` of
    /// each kind. `until` is the starting point for a reader without a cursor. Events before
    /// `oldest` are never returned.
    async fn task_news(
        &self,
        reader: Owner,
        until: Timestamp,
        oldest: Timestamp,
        limit: usize,
    ) -> StoreResult<(Option<NoticeCursor>, Vec<TaskNews>)>;
    /// Saves the cursors that readers have reached on connections to `node`.
    async fn note_news_heard(
        &self,
        node: &str,
        heard: Vec<(Owner, NoticeCursor)>,
    ) -> StoreResult<()>;
}
