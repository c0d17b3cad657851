//! Delivery on channels with history: each subscriber gets every message once and in order, whichever node accepted it.
//! Messages that a node or a returning subscriber missed are read from the store.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Said;
use muster_protocol::realtime::log::{ChannelId, channel_id};
use muster_protocol::realtime::namespace::{Retention, Start};
use muster_protocol::wire::websocket::CloseCode;

use super::Realtime;
use super::member::Member;
use super::room::{Inner, Room};
use crate::egress::{Class, Outcome, Sink};
use crate::ports::store::{ChannelSpan, StoreResult};

/// How long to wait for a message in flight from another node before reading it from the store.
const ON_ITS_WAY: Duration = Duration::from_millis(50);
/// Retry delay while the store is unavailable.
const AGAIN_IN: Duration = Duration::from_secs(1);

/// The range of history still to be sent to a subscriber.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Replay {
    /// The last seq already sent or skipped.
    pub behind: u64,
    /// The last seq to read from the store; buffered messages follow it.
    pub up_to: u64,
}

/// The channel position reported in a subscription's reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Standing {
    /// Live messages start after this seq.
    pub seq: u64,
    /// Whether all requested messages are still available.
    pub recovered: Option<bool>,
}

/// Returns the seq after which replay starts on a channel at `position`, and whether the whole requested range is
/// available.
fn begin(from: Option<Start>, position: u64, span: ChannelSpan) -> (u64, Option<bool>) {
    let oldest = span.begins_behind();
    match from {
        None => (position, None),
        Some(Start::Last(count)) => (position.saturating_sub(count).max(oldest).min(position), None),
        // The seq is from another channel, or from one that has since been deleted.
        Some(Start::Since(seq)) if seq > position => (position, Some(false)),
        Some(Start::Since(seq)) => (seq.max(oldest).min(position), Some(seq >= oldest)),
    }
}

impl Room {
    /// The range of the channel's stored messages.
    async fn span(&self, realtime: &Realtime, retention: Retention) -> StoreResult<ChannelSpan> {
        realtime.span(channel_id(self.app, &self.channel), retention).await
    }

    /// Starts ordered delivery if necessary, catches this node up with the store, and returns the stored range.
    pub async fn stand(&self, realtime: &Realtime, retention: Retention) -> StoreResult<ChannelSpan> {
        self.inner.lock().order.get_or_insert_default();
        let span = self.span(realtime, retention).await?;
        {
            let mut inner = self.inner.lock();
            let Inner { members, order, .. } = &mut *inner;
            if let Some(order) = order.as_mut().filter(|order| !order.has_begun()) {
                let next = order.begin(span.last, realtime.context.environment.now().unix_ms());
                self.hand_out(realtime, members, &next);
            }
        }
        // A subscriber coming from another node may be ahead of this one.
        self.read_up_to(realtime, span.last).await?;
        Ok(span)
    }

    /// Adds a subscriber (`None` if it has unsubscribed meanwhile). It receives the member list, then any requested
    /// history, then everything published from now on.
    pub fn enter(
        &self,
        realtime: &Realtime,
        member: Option<Member>,
        span: Option<ChannelSpan>,
        from: Option<Start>,
    ) -> Option<Standing> {
        let mut inner = self.inner.lock();
        let Some(span) = span else {
            member.into_iter().for_each(|member| self.admit(realtime, &mut inner, member));
            return from.is_some().then_some(Standing { seq: 0, recovered: Some(false) });
        };
        let position = inner.order.as_ref().map_or(span.last, |order| order.position());
        let (behind, recovered) = begin(from, position, span);
        if let Some(mut member) = member {
            member.replay(Replay { behind, up_to: position });
            self.admit(realtime, &mut inner, member);
        }
        Some(Standing { seq: position, recovered })
    }

    /// Schedules a replay for an existing subscriber.
    pub async fn rewind(
        &self,
        realtime: &Realtime,
        id: u64,
        retention: Retention,
        from: Option<Start>,
    ) -> StoreResult<Option<Standing>> {
        let span = self.span(realtime, retention).await?;
        let mut inner = self.inner.lock();
        let position = inner.order.as_ref().map_or(span.last, |order| order.position());
        let Some(member) = inner.members.get_mut(id) else { return Ok(None) };
        let (behind, recovered) = begin(from, position, span);
        if from.is_some() {
            member.replay(Replay { behind, up_to: position });
        }
        Ok(Some(Standing { seq: position, recovered }))
    }

    /// Reads and delivers the messages this node missed, through seq `up_to`.
    async fn read_up_to(&self, realtime: &Realtime, up_to: u64) -> StoreResult<()> {
        loop {
            let position = match &self.inner.lock().order {
                Some(order) if order.has_begun() && order.position() < up_to => order.position(),
                _ => return Ok(()),
            };
            let channel = channel_id(self.app, &self.channel);
            let read = realtime.read_back(channel, position, up_to).await?;
            let mut inner = self.inner.lock();
            let Inner { members, order, .. } = &mut *inner;
            let Some(order) = order else { return Ok(()) };
            // Seqs missing from the store have expired and are skipped.
            let (mut next, now_ms) = (Vec::new(), realtime.context.environment.now().unix_ms());
            if read.is_empty() {
                next.extend(order.skip_to(up_to, now_ms));
            }
            for (seq, message) in read {
                next.extend(order.skip_to(seq - 1, now_ms));
                // Timestamp 0: all that matters is that it was published in the past.
                next.extend(order.hear(seq, 0, message, now_ms));
            }
            self.hand_out(realtime, members, &next);
        }
    }

    /// Fills gaps from the store if the messages do not arrive within `ON_ITS_WAY`.
    pub(super) fn look_for_missing(&self, realtime: &Arc<Realtime>) {
        let (Some(room), realtime) = (self.myself.upgrade(), realtime.clone()) else { return };
        tokio::spawn(async move {
            tokio::time::sleep(ON_ITS_WAY).await;
            loop {
                let gap = {
                    let mut inner = room.inner.lock();
                    let gap = inner.order.as_ref().and_then(|order| order.gap());
                    inner.is_looking = gap.is_some();
                    gap
                };
                let Some((_, up_to)) = gap else { return };
                if let Err(error) = room.read_up_to(&realtime, up_to).await {
                    tracing::warn!(%error, "messages of a channel are late: they cannot be read");
                    tokio::time::sleep(AGAIN_IN).await;
                }
            }
        });
    }

    /// Sends a subscriber its requested history, then the messages buffered meanwhile.
    pub(super) fn replay(&self, id: u64) {
        let (Some(room), Some(realtime)) = (self.myself.upgrade(), self.realtime.upgrade()) else { return };
        tokio::spawn(async move {
            let is_new = room.inner.lock().members.get_mut(id).and_then(Member::begin_reading);
            if is_new.is_none() {
                return;
            }
            let channel = channel_id(room.app, &room.channel);
            loop {
                let (sink, Replay { behind, up_to }) = {
                    let mut inner = room.inner.lock();
                    let Some(member) = inner.members.get_mut(id) else { return };
                    match member.missing() {
                        Some(replay) => (member.sink.clone(), replay),
                        None => return member.go_live(),
                    }
                };
                let read = match realtime.read_back(channel, behind, up_to).await {
                    Ok(read) => read,
                    Err(error) => {
                        tracing::warn!(%error, "cannot read a channel's history");
                        return sink.close(CloseCode::Disconnected, "the store is away");
                    }
                };
                let last = read.last().map_or(up_to, |(seq, _)| *seq);
                let frames = {
                    let mut inner = room.inner.lock();
                    let Some(member) = inner.members.get_mut(id) else { return };
                    let said = read.iter().filter_map(|(_, message)| Said::read(message)).collect::<Vec<_>>();
                    room.messages_to(member, &said)
                };
                loop {
                    match room.write_replayed(id, &frames, last) {
                        Outcome::Taken => break,
                        Outcome::Gone => return,
                        Outcome::Full => sink.drained().await,
                    }
                }
            }
        });
    }

    /// Writes and advances under one lock, so that a subscriber's position is exact whenever it leaves.
    fn write_replayed(&self, id: u64, frames: &Bytes, last: u64) -> Outcome {
        let mut inner = self.inner.lock();
        let Some(member) = inner.members.get_mut(id) else { return Outcome::Gone };
        let outcome = if frames.is_empty() {
            Outcome::Taken
        } else {
            member.sink.write(Class::Stream, std::slice::from_ref(frames))
        };
        if outcome == Outcome::Taken {
            member.has_had(last);
        }
        outcome
    }
}

/// Writes frames, waiting while the sink is full. Returns `false` if the connection has closed.
pub(super) async fn write_patiently(sink: &Arc<Sink>, frames: Bytes) -> bool {
    while !frames.is_empty() {
        match sink.write(Class::Stream, std::slice::from_ref(&frames)) {
            Outcome::Taken => return true,
            Outcome::Gone => return false,
            Outcome::Full => sink.drained().await,
        }
    }
    true
}

impl Realtime {
    /// Called when publications between nodes may have been lost: rooms with history catch up from the store.
    pub fn missed(self: &Arc<Self>) {
        self.meters.forget_questions();
        if self.is_looking.swap(true, Ordering::AcqRel) {
            return;
        }
        let realtime = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(ON_ITS_WAY).await;
            realtime.is_looking.store(false, Ordering::Release);
            let rooms: HashMap<_, _> = realtime.rooms.lock().clone();
            for room in rooms.into_values().filter_map(|room| room.upgrade()) {
                let Some(retention) = realtime.meters.of(room.app).features(&room.channel).history else {
                    continue;
                };
                let read = match room.span(&realtime, retention).await {
                    Ok(span) => room.read_up_to(&realtime, span.last).await,
                    Err(error) => Err(error),
                };
                if let Err(error) = read {
                    tracing::warn!(%error, "cannot check channels for missed messages");
                    realtime.missed_again();
                    return;
                }
            }
        });
    }

    async fn span(&self, channel: ChannelId, retention: Retention) -> StoreResult<ChannelSpan> {
        self.context.store.channel_span(channel, retention, self.context.environment.now()).await
    }

    fn missed_again(self: &Arc<Self>) {
        let realtime = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(AGAIN_IN).await;
            realtime.missed();
        });
    }

    /// Returns up to `most` messages starting at `from`, each with its seq and in the form subscribers receive, and the
    /// channel's last seq.
    pub async fn history(
        &self,
        app: AppId,
        channel: &str,
        retention: Retention,
        from: Start,
        most: usize,
    ) -> StoreResult<(Vec<(u64, Json)>, u64)> {
        let id = channel_id(app, channel);
        let span = self.span(id, retention).await?;
        let (behind, _) = begin(Some(from), span.last, span);
        let read = self.read_back(id, behind, span.last).await?;
        let message = |(seq, message): (u64, Json)| {
            let mut text = Vec::new();
            Said::read(&message)?.message(&mut text, channel, true);
            Some((seq, Json::from_trusted_bytes(text.into())))
        };
        Ok((read.into_iter().take(most).filter_map(message).collect(), span.last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subscriber_begins_where_it_wants_as_far_as_it_is_kept() {
        // Messages 4 to 10 are kept.
        let span = ChannelSpan { last: 10, kept: 7 };
        for (from, position, want) in [
            (None, 10, (10, None)),
            (Some(Start::Since(10)), 10, (10, Some(true))),
            (Some(Start::Since(5)), 10, (5, Some(true))),
            (Some(Start::Since(3)), 10, (3, Some(true))),
            (Some(Start::Since(2)), 10, (3, Some(false))),
            (Some(Start::Since(0)), 10, (3, Some(false))),
            (Some(Start::Since(11)), 10, (10, Some(false))),
            (Some(Start::Since(11)), 12, (11, Some(true))),
            (Some(Start::Last(2)), 10, (8, None)),
            (Some(Start::Last(2)), 11, (9, None)),
            (Some(Start::Last(100)), 10, (3, None)),
            (Some(Start::Last(0)), 10, (10, None)),
        ] {
            assert_eq!(begin(from, position, span), want, "{from:?} at {position}");
        }
        assert_eq!(begin(Some(Start::Since(0)), 0, ChannelSpan::default()), (0, Some(true)));
    }
}
