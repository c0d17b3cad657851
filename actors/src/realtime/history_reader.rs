//! Reads the stored messages of a channel that has history enabled.

use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::{MessageEnvelope, with_stamp};
use muster_protocol::realtime::log::{ChannelId, channel_id};
use muster_protocol::realtime::namespace::{HistoryRetention, ReplayStart};
use muster_store::StoreResult;
use muster_store::types::ChannelSpan;

use super::lost_commits::{CertainSeqs, LossyFailover};
use super::replay::replay_start;
use crate::context::Context;

/// The most messages that one read from the store returns.
const PAGE_MESSAGES_MAX: usize = 1_000;
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// Reads the stored messages of one channel.
pub struct ChannelHistory<'a> {
    context: &'a Context,
    name: &'a str,
    id: ChannelId,
}

impl<'a> ChannelHistory<'a> {
    #[must_use]
    pub fn new(context: &'a Context, app: AppId, name: &'a str) -> Self {
        Self {
            context,
            name,
            id: channel_id(app, name),
        }
    }

    /// Returns the range of seqs that the channel still has in the store.
    pub(super) async fn stored_range(
        &self,
        retention: HistoryRetention,
    ) -> StoreResult<ChannelSpan> {
        self.context
            .store
            .channel_span(self.id, retention, self.context.environment.now())
            .await
    }

    /// Returns the seqs that a failover or a restore cannot have reused, or `None` if that is true
    /// of all seqs.
    pub(super) async fn certain_seqs(
        &self,
        retention: HistoryRetention,
        stored_range: ChannelSpan,
    ) -> StoreResult<Option<CertainSeqs>> {
        let now = self.context.environment.now();
        let history = &self.context.history;
        let Some(failover) =
            LossyFailover::affecting(history.current(), history.last_recovery(), retention, now)
        else {
            return Ok(None);
        };

        let first_uncertain = self
            .context
            .store
            .first_channel_seq_since(self.id, failover.first_uncertain_time())
            .await?;
        Ok(Some(CertainSeqs {
            up_to: first_uncertain.map_or(stored_range.last, |seq| seq - 1),
            limits_saved_positions: failover.affects_saved_positions(now),
        }))
    }

    /// Reads one page of the messages with `after < seq <= up_to`, in order. They are encoded in
    /// the same way as live messages.
    pub(super) async fn read_page(&self, after: u64, up_to: u64) -> StoreResult<Vec<(u64, Json)>> {
        let store = &self.context.store;
        let page = store
            .channel_messages(self.id, after, up_to, PAGE_MESSAGES_MAX, PAGE_BYTES_MAX)
            .await?;
        Ok(page
            .into_iter()
            // A stamp holds the message's id, seq and time. `with_stamp` adds those fields to the
            // message.
            .map(|(stamp, message)| (stamp.seq, with_stamp(&message, &stamp, None)))
            .collect())
    }

    /// Returns up to `limit` messages starting at `from`, and the channel's last seq. Each message
    /// is returned with its seq, as the frame that a subscriber would receive.
    pub async fn list(
        &self,
        retention: HistoryRetention,
        from: ReplayStart,
        limit: usize,
    ) -> StoreResult<(Vec<(u64, Json)>, u64)> {
        let span = self.stored_range(retention).await?;
        let (after, _) = replay_start(Some(from), span.last, span);
        let messages = self.read_page(after, span.last).await?;

        let to_frame = |(seq, message): (u64, Json)| {
            let mut frame = Vec::new();
            // The `true` includes the sender's metadata in the frame.
            MessageEnvelope::parse(&message)?.write_frame(&mut frame, self.name, true);
            Some((seq, Json::from_trusted_bytes(frame.into())))
        };
        let frames = messages
            .into_iter()
            .take(limit)
            .filter_map(to_frame)
            .collect();
        Ok((frames, span.last))
    }
}
