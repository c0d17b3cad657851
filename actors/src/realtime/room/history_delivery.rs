//! Delivers the messages of a channel with history. Each subscriber gets every message once and in
//! the order of its sequence number (seq), whichever node accepted the message. Messages that this
//! node or a returning subscriber has missed are read from the store.
//!
//! Terms used here:
//! * A *room* is this node's set of subscribers to one channel.
//! * A *sink* is the write side of a connection, with a bounded queue.
//! * The room's *reorder buffer* holds back messages that arrive early, and its *position* is the
//!   last seq that it has delivered.
//! * A *gap* is a range of seqs that have not arrived.

use bytes::Bytes;
use muster_protocol::realtime::frame::MessageEnvelope;
use muster_protocol::realtime::namespace::{HistoryRetention, ReplayStart};
use muster_protocol::wire::websocket::CloseCode;

use super::{Room, RoomState};
use crate::egress::{WriteClass, WriteOutcome};
use crate::ports::store::{ChannelSpan, StoreResult};
use crate::realtime::history_reader::ChannelHistory;
use crate::realtime::member::RoomMember;
use crate::realtime::replay::{ChannelPosition, GAP_WAIT, RETRY_DELAY, ReplayRange, replay_start};
use crate::runtime::span;

impl Room {
    pub fn history(&self) -> ChannelHistory<'_> {
        ChannelHistory::new(&self.registry.context, self.app, &self.channel)
    }

    /// Sets up the room's reorder buffer if it has none, and delivers the stored messages that this
    /// node has missed. Returns the range of seqs that are stored.
    pub async fn sync_with_store(&self, retention: HistoryRetention) -> StoreResult<ChannelSpan> {
        // Messages that arrive during the read wait in the reorder buffer.
        self.state.lock().reorder_buffer.get_or_insert_default();
        let stored_range = self.history().stored_range(retention).await?;

        {
            let mut state = self.state.lock();
            let RoomState {
                members,
                reorder_buffer: order,
                ..
            } = &mut *state;
            if let Some(order) = order.as_mut().filter(|order| !order.has_started()) {
                let now_ms = self.registry.context.environment.now().unix_ms();
                let deliverable = order.start_after(stored_range.last, now_ms);
                self.deliver(members, &deliverable);
            }
        }

        // A subscriber that has reconnected from another node may already have seen messages that
        // this node has not received. Read those messages now.
        self.read_up_to(stored_range.last).await?;
        Ok(stored_range)
    }

    /// Adds a subscriber, and returns the position to report in the subscription's reply.
    ///
    /// `member` is `None` if the client unsubscribed while its request was in progress.
    /// `stored_range` is `None` if the channel has no history.
    pub fn enter(
        &self,
        member: Option<RoomMember>,
        stored_range: Option<ChannelSpan>,
        from: Option<ReplayStart>,
    ) -> Option<ChannelPosition> {
        let mut state = self.state.lock();
        let Some(stored_range) = stored_range else {
            if let Some(member) = member {
                self.add_member(&mut state, member);
            }
            return from.is_some().then_some(ChannelPosition {
                seq: 0,
                recovered: Some(false),
            });
        };

        let position = state
            .reorder_buffer
            .as_ref()
            .map_or(stored_range.last, |order| order.position());
        let (after, recovered) = replay_start(from, position, stored_range);
        if let Some(mut member) = member {
            member.schedule_replay(ReplayRange {
                after,
                up_to: position,
            });
            self.add_member(&mut state, member);
        }

        Some(ChannelPosition {
            seq: position,
            recovered,
        })
    }

    /// Schedules a replay for an existing subscriber.
    pub async fn rewind(
        &self,
        member_id: u64,
        retention: HistoryRetention,
        from: Option<ReplayStart>,
    ) -> StoreResult<Option<ChannelPosition>> {
        let stored_range = self.history().stored_range(retention).await?;

        let mut state = self.state.lock();
        let position = state
            .reorder_buffer
            .as_ref()
            .map_or(stored_range.last, |order| order.position());
        let Some(member) = state.members.get_mut(member_id) else {
            return Ok(None);
        };

        let (after, recovered) = replay_start(from, position, stored_range);
        if from.is_some() {
            member.schedule_replay(ReplayRange {
                after,
                up_to: position,
            });
        }

        Ok(Some(ChannelPosition {
            seq: position,
            recovered,
        }))
    }

    /// Reads and delivers the messages that this node has missed, up to and including `up_to`.
    pub async fn read_up_to(&self, up_to: u64) -> StoreResult<()> {
        loop {
            let position = match &self.state.lock().reorder_buffer {
                Some(order) if order.has_started() && order.position() < up_to => order.position(),
                _ => return Ok(()),
            };
            let page = self.history().read_page(position, up_to).await?;

            let mut state = self.state.lock();
            let RoomState {
                members,
                reorder_buffer: order,
                ..
            } = &mut *state;
            let Some(order) = order else { return Ok(()) };

            // Seqs that are missing from the store have expired, and are skipped.
            let mut deliverable = Vec::new();
            let now_ms = self.registry.context.environment.now().unix_ms();
            if page.is_empty() {
                deliverable.extend(order.skip_to(up_to, now_ms));
            }

            for (seq, message) in page {
                deliverable.extend(order.skip_to(seq - 1, now_ms));
                // When a message has a new timestamp but an old sequence number, the reorder buffer
                // concludes that the channel's numbering has restarted. A stored message must not
                // cause that, so pass 0 as its timestamp.
                deliverable.extend(order.receive(seq, 0, message, now_ms));
            }
            self.deliver(members, &deliverable);
        }
    }

    /// Reads missing messages from the store, unless they arrive within `GAP_WAIT`.
    pub(super) fn fill_gaps(&self) {
        let Some(room) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            tokio::time::sleep(GAP_WAIT).await;
            loop {
                let gap = {
                    let mut state = room.state.lock();
                    let gap = state.reorder_buffer.as_ref().and_then(|order| order.gap());
                    state.is_filling_gap = gap.is_some();
                    gap
                };
                let Some((_, up_to)) = gap else { return };

                if let Err(error) = room.read_up_to(up_to).await {
                    tracing::warn!(%error, "cannot read a channel's messages, so their delivery is delayed");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        });
    }

    /// Sends a subscriber the stored messages that it lacks, and then its buffered live messages.
    pub(super) fn replay(&self, member_id: u64) {
        let Some(room) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            let is_claimed = room
                .state
                .lock()
                .members
                .get_mut(member_id)
                .is_some_and(RoomMember::claim_replay);
            if !is_claimed {
                return;
            }

            let history = room.history();
            loop {
                let (sink, range) = {
                    let mut state = room.state.lock();
                    let Some(member) = state.members.get_mut(member_id) else {
                        return;
                    };
                    match member.next_replay_range() {
                        Some(range) => (member.sink.clone(), range),
                        None => return member.go_live(),
                    }
                };

                let page = match history.read_page(range.after, range.up_to).await {
                    Ok(page) => page,
                    Err(error) => {
                        tracing::warn!(%error, "cannot read a channel's history");
                        return sink.close(
                            CloseCode::Disconnected,
                            "the store is unavailable. Retry later",
                        );
                    }
                };

                let last_seq = page.last().map_or(range.up_to, |(seq, _)| *seq);
                let frames = {
                    let mut state = room.state.lock();
                    let Some(member) = state.members.get_mut(member_id) else {
                        return;
                    };
                    let messages: Vec<_> = page
                        .iter()
                        .filter_map(|(_, message)| MessageEnvelope::parse(message))
                        .collect();
                    room.encode_for(member, &messages)
                };

                loop {
                    match room.write_replayed(member_id, &frames, last_seq) {
                        WriteOutcome::Accepted => break,
                        WriteOutcome::Closed => return,
                        WriteOutcome::Full => sink.drained().await,
                    }
                }
            }
        });
    }

    /// Sends stored messages to a subscriber, and records `last_seq` as the last seq that it was
    /// sent. Both steps happen under one lock, so the record is accurate whenever the subscriber
    /// leaves.
    fn write_replayed(&self, member_id: u64, frames: &Bytes, last_seq: u64) -> WriteOutcome {
        let mut state = self.state.lock();
        let Some(member) = state.members.get_mut(member_id) else {
            return WriteOutcome::Closed;
        };

        let outcome = if frames.is_empty() {
            WriteOutcome::Accepted
        } else {
            member
                .sink
                .write(WriteClass::Stream, std::slice::from_ref(frames))
        };
        if outcome == WriteOutcome::Accepted {
            member.advance_replay(last_seq);
        }
        outcome
    }
}
