//! Storage of the message history of app channels.

use async_trait::async_trait;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::{ChannelId, MessageStamp, Publication, Stored};
use muster_protocol::realtime::namespace::Retention;

use super::StoreResult;

/// The range of a channel's retained messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelSpan {
    /// The number of the latest message; 0 before the first.
    pub last: u64,
    /// How many of the latest messages are retained.
    pub kept: u64,
}

impl ChannelSpan {
    /// All messages after this number are retained.
    #[must_use]
    pub const fn begins_behind(self) -> u64 {
        self.last - self.kept
    }
}

#[async_trait]
pub trait AppHistoryStore: Send + Sync + 'static {
    /// Stores messages in order, in one transaction, following
    /// [`muster_protocol::realtime::log::Batch`]. A result is `None` if the app already has history
    /// for `channels_max` channels.
    async fn publish(
        &self,
        publications: Vec<Publication>,
        channels_max: usize,
    ) -> StoreResult<Vec<Option<Stored>>>;
    /// The range of messages available under `retention`.
    async fn channel_span(
        &self,
        channel: ChannelId,
        retention: Retention,
        now: Timestamp,
    ) -> StoreResult<ChannelSpan>;
    /// Messages with `after < number <= up_to`, in order, up to `count_max` and about `bytes_max`.
    /// Returns at least one if any exists.
    async fn channel_messages(
        &self,
        channel: ChannelId,
        after: u64,
        up_to: u64,
        count_max: usize,
        bytes_max: usize,
    ) -> StoreResult<Vec<(MessageStamp, Json)>>;
    async fn save_positions(&self, positions: Vec<SavedPosition>) -> StoreResult<()>;
    /// Uses up one saved position of a subscription. If a peer's connections have left several,
    /// returns the lowest and keeps it for the other connections, so that none loses a message.
    async fn take_position(&self, key: SubscriptionKey, now: Timestamp)
    -> StoreResult<Option<u64>>;
    /// Deletes expired history, bounded by `rows_max`. Returns the number of rows deleted.
    async fn purge_channels(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize>;
}

/// Names a subscription of a peer across its connections.
pub type SubscriptionKey = [u8; 16];

/// Where a subscription stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPosition {
    pub key: SubscriptionKey,
    pub connection: u64,
    /// The last seq that was sent.
    pub seq: u64,
    pub ends_at: Timestamp,
}
