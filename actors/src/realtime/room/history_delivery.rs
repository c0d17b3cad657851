//! Delivers the messages of a channel with history. Each subscriber gets every message once and in
//! the order of its sequence number (seq), whichever node accepted the message. Messages that this
//! node or a returning subscriber has missed are read from the store.
//!
//! Terms used here:
//! * The room's *reorder buffer* holds back messages that arrive early, and its *position* is the
//!   last seq that it has delivered.
//! * A *gap* is a range of seqs that have not arrived.

use bytes::Bytes;
use muster_protocol::base::delivery_cursor::SeqRange;
use muster_protocol::realtime::frame::MessageEnvelope;
use muster_protocol::realtime::namespace::{HistoryRetention, ReplayStart};
use muster_protocol::wire::websocket::CloseCode;
use muster_store::StoreResult;

use super::{Room, RoomState};
use crate::egress::WriteOutcome;
use crate::realtime::history_reader::ChannelHistory;
use crate::realtime::member::{MemberState, RoomMember};
use crate::realtime::replay::{
    ChannelPosition, GAP_WAIT, RETRY_DELAY, ReplayPlan, ReplayRequest, StoredMessages,
};
use crate::runtime::span;

impl RoomState {
    /// Returns the last seq that a subscriber was sent. Returns `None` if the subscriber has left,
    /// or may not have been sent the reply to its subscription yet.
    fn last_sent(&mut self, member_id: u64) -> Option<u64> {
        let member = self.members.get_mut(member_id)?;
        if matches!(member.state, MemberState::AwaitingMemberList(_)) {
            return None;
        }

        let live_position = self.reorder_buffer.as_ref().map(|order| order.position());
        member.last_replayed_seq().or(live_position)
    }
}

impl Room {
    pub fn last_sent(&self, member_id: u64) -> Option<u64> {
        self.state.lock().last_sent(member_id)
    }

    /// Removes a subscriber, and returns the last seq that it was sent.
    pub fn leave_and_get_last_sent(&self, member_id: u64) -> Option<u64> {
        let mut state = self.state.lock();
        let last_sent = state.last_sent(member_id);
        state.members.remove(member_id);
        last_sent
    }

    pub fn history(&self) -> ChannelHistory<'_> {
        ChannelHistory::new(&self.registry.context, self.app, &self.channel)
    }

    /// Sets up the room's reorder buffer if it has none, and delivers the stored messages that this
    /// node has missed. Returns what the store has.
    pub async fn sync_with_store(
        &self,
        retention: HistoryRetention,
    ) -> StoreResult<StoredMessages> {
        // Messages that arrive during the read wait in the reorder buffer.
        self.state.lock().reorder_buffer.get_or_insert_default();
        let stored = self.stored_messages(retention).await?;

        {
            let mut state = self.state.lock();
            let RoomState {
                members,
                reorder_buffer: order,
                ..
            } = &mut *state;
            if let Some(order) = order.as_mut().filter(|order| !order.has_started()) {
                let now_ms = self.registry.context.environment.now().unix_ms();
                let deliverable = order.start_after(stored.range.last, now_ms);
                self.deliver(members, &deliverable);
            }
        }

        // A subscriber that has reconnected from another node may already have seen messages that
        // this node has not received. Read those messages now.
        self.read_up_to(stored.range.last).await?;
        Ok(stored)
    }

    async fn stored_messages(&self, retention: HistoryRetention) -> StoreResult<StoredMessages> {
        let history = self.history();
        let range = history.stored_range(retention).await?;
        let certain_seqs = history.certain_seqs(retention, range).await?;
        Ok(StoredMessages {
            range,
            certain_seqs,
        })
    }

    /// Forgets the room's position, and makes its subscribers subscribe again. Call this when the
    /// store may have lost messages, because new messages then get seqs that were already
    /// delivered.
    pub fn restart_numbering(&self) {
        let mut state = self.state.lock();
        if state.reorder_buffer.take().is_none() {
            return;
        }

        for member in state.members.iter().filter(|member| !member.is_in_group()) {
            close_after_lost_commits(member);
        }
    }

    /// Adds a subscriber, and returns where its subscription starts.
    ///
    /// `member` is `None` if the client unsubscribed while its request was in progress.
    /// `stored` is `None` if the channel has no history.
    pub fn enter(
        &self,
        member: Option<RoomMember>,
        stored: Option<StoredMessages>,
        request: ReplayRequest,
    ) -> Option<ReplayPlan> {
        let mut state = self.state.lock();
        let Some(stored) = stored else {
            if let Some(member) = member {
                self.add_member(&mut state, member);
            }
            return request
                .from
                .is_some()
                .then_some(ReplayPlan::WITHOUT_HISTORY);
        };

        let position = state
            .reorder_buffer
            .as_ref()
            .map_or(stored.range.last, |order| order.position());
        let plan = request.plan(position, stored);
        if let Some(mut member) = member {
            // `sync_with_store` has set up the buffer, so a missing buffer means that
            // `restart_numbering` has run since then. This member must reconnect like the others.
            if state.reorder_buffer.is_none() {
                close_after_lost_commits(&member);
            }

            let range = SeqRange {
                after: plan.after,
                up_to: position,
            };
            member.schedule_replay(range, plan.position.recovered);
            self.add_member(&mut state, member);
        }

        Some(plan)
    }

    /// Schedules a replay for an existing subscriber.
    pub async fn rewind(
        &self,
        member_id: u64,
        retention: HistoryRetention,
        from: Option<ReplayStart>,
    ) -> StoreResult<Option<ChannelPosition>> {
        let stored = self.stored_messages(retention).await?;

        let mut state = self.state.lock();
        let position = state
            .reorder_buffer
            .as_ref()
            .map_or(stored.range.last, |order| order.position());
        let Some(member) = state.members.get_mut(member_id) else {
            return Ok(None);
        };

        let plan = ReplayRequest { from, saved: None }.plan(position, stored);
        if from.is_some() {
            let range = SeqRange {
                after: plan.after,
                up_to: position,
            };
            member.schedule_replay(range, plan.position.recovered);
        }

        Ok(Some(plan.position))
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

                let seqs: Vec<u64> = page.iter().map(|(seq, _)| *seq).collect();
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
                    match room.write_page(member_id, range, &seqs, &frames) {
                        WriteOutcome::Accepted => break,
                        WriteOutcome::Closed => return,
                        WriteOutcome::Full => sink.drained().await,
                    }
                }
            }
        });
    }

    fn write_page(
        &self,
        member_id: u64,
        range: SeqRange,
        seqs: &[u64],
        frames: &Bytes,
    ) -> WriteOutcome {
        match self.state.lock().members.get_mut(member_id) {
            Some(member) => member.write_page(range, seqs, frames),
            None => WriteOutcome::Closed,
        }
    }
}

fn close_after_lost_commits(member: &RoomMember) {
    member.peer.socket().close(
        CloseCode::Disconnected,
        "a database failover may have lost a channel's latest messages. Reconnect",
    );
}
