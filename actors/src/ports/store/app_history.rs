//! Storage of the message history of app channels.

use async_trait::async_trait;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::{ChannelId, Kept, Publication, Stored};
use muster_protocol::realtime::namespace::Retention;

use super::StoreResult;

/// What there is of a channel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChannelSpan {
    /// The number of the last message there was; 0 before the first.
    pub last: u64,
    /// Of how many of its last ones there are still the messages.
    pub kept: u64,
}

impl ChannelSpan {
    /// Behind which message all are there.
    #[must_use]
    pub const fn begins_behind(self) -> u64 {
        self.last - self.kept
    }
}

#[async_trait]
pub trait AppHistoryStore: Send + Sync + 'static {
    /// Keeps messages in one transaction, in this order, each by the rules of
    /// [`muster_protocol::realtime::log::Batch`]; none: its app keeps those of as many channels as it may.
    async fn publish(
        &self,
        publications: Vec<Publication>,
        channels_max: usize,
    ) -> StoreResult<Vec<Option<Stored>>>;
    /// What there is of a channel that keeps so much.
    async fn channel_span(
        &self,
        channel: ChannelId,
        retention: Retention,
        now: Timestamp,
    ) -> StoreResult<ChannelSpan>;
    /// Messages of a channel behind one and up to another, in order: so many at most, of about so many bytes, but one
    /// if there is one.
    async fn channel_messages(
        &self,
        channel: ChannelId,
        after: u64,
        up_to: u64,
        count_max: usize,
        bytes_max: usize,
    ) -> StoreResult<Vec<(Kept, Json)>>;
    /// Drops what is not kept any longer, a bounded number; gives how many.
    async fn purge_channels(&self, now: Timestamp, rows_max: usize) -> StoreResult<usize>;
}
