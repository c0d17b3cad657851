//! Storage of the message history of realtime channels. Each channel belongs to an app, and numbers
//! its messages from 1.

use async_trait::async_trait;
use muster_protocol::base::idempotency::Hash;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::{
    ChannelId, KeyedMessage, MessageStamp, Publication, StoredPublication,
};
use muster_protocol::realtime::namespace::HistoryRetention;

use super::StoreResult;

/// The range of a channel's retained messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelSpan {
    /// The number of the latest message, or 0 if there has been none.
    pub last: u64,
    /// How many of the latest messages are retained.
    pub retained_count: u64,
}

impl ChannelSpan {
    /// Returns the number of the oldest retained message, minus one.
    #[must_use]
    pub const fn retained_after(self) -> u64 {
        self.last - self.retained_count
    }
}

#[async_trait]
pub trait AppHistoryStore: Send + Sync + 'static {
    /// Stores messages in order, in one transaction.
    /// [`muster_protocol::realtime::log::PublicationBatch`] assigns their sequence numbers. An app
    /// may have history for at most `channels_max` channels. If a message would exceed that limit,
    /// its result is `None`.
    async fn publish(
        &self,
        publications: Vec<Publication>,
        channels_max: usize,
    ) -> StoreResult<Vec<Option<StoredPublication>>>;
    /// Stores a direct message's idempotency key, unless it is known. Returns the first message that
    /// had the key.
    async fn remember_direct_message(
        &self,
        app: AppId,
        key: Hash,
        message: KeyedMessage,
    ) -> StoreResult<KeyedMessage>;
    async fn forget_direct_message(&self, app: AppId, key: Hash) -> StoreResult<()>;
    /// Returns the range of messages that is available under `retention`.
    async fn channel_span(
        &self,
        channel: ChannelId,
        retention: HistoryRetention,
        now: Timestamp,
    ) -> StoreResult<ChannelSpan>;
    /// Returns the number of the first stored message that was published at `time` or later.
    async fn first_channel_seq_since(
        &self,
        channel: ChannelId,
        time: Timestamp,
    ) -> StoreResult<Option<u64>>;
    /// Returns the messages with `after < number <= up_to` in order, limited to `count_max`
    /// messages and about `bytes_max` bytes. Returns at least one message if any exists.
    async fn channel_messages(
        &self,
        channel: ChannelId,
        after: u64,
        up_to: u64,
        count_max: usize,
        bytes_max: usize,
    ) -> StoreResult<Vec<(MessageStamp, Json)>>;
    async fn save_positions(&self, positions: Vec<SavedPosition>) -> StoreResult<()>;
    /// Returns the unexpired positions that are saved under a key, lowest first.
    async fn positions_under(
        &self,
        key: SubscriptionKey,
        now: Timestamp,
    ) -> StoreResult<Vec<SavedPosition>>;
    /// Takes a saved position from which a subscription can resume.
    ///
    /// A client may have had several connections, and each may have saved its own position. This
    /// method returns the lowest position, so that the client misses no message. When the client's
    /// other connections resume later, they can get that same position.
    async fn take_position(
        &self,
        keys: PositionKeys,
        now: Timestamp,
    ) -> StoreResult<Option<TakenPosition>>;
    /// Deletes expired history, bounded by `rows_max`. Returns the number of rows deleted.
    async fn purge_channels(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize>;
}

/// Identifies one client's subscription across that client's connections.
pub type SubscriptionKey = [u8; 16];

/// The position at which a subscription stopped, so that it can be resumed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SavedPosition {
    pub key: SubscriptionKey,
    pub connection: u64,
    /// The number of the last message that the client is known to have received.
    pub seq: u64,
    pub expires_at: Timestamp,
}

/// The keys under which one subscription's positions are saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PositionKeys {
    /// The key for connections that the server closed on purpose.
    pub closed: SubscriptionKey,
    /// The key for connections that broke or went silent.
    pub lost: SubscriptionKey,
}

/// The lowest saved position of a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TakenPosition {
    pub seq: u64,
    /// Whether any of the subscription's positions was saved under [`PositionKeys::closed`].
    pub follows_planned_close: bool,
}
