//! Delivery on channels with history: each subscriber gets every message once and in order,
//! whichever node accepted it. Messages that a node or a returning subscriber missed are read from
//! the store.

use std::time::Duration;

use bytes::Bytes;
use muster_protocol::realtime::frame::Message;
use muster_protocol::realtime::namespace::{Retention, Start};
use muster_protocol::wire::websocket::CloseCode;

use super::history::History;
use super::member::Member;
use super::room::{Inner, Room};
use crate::egress::{Class, Outcome};
use crate::ports::store::{ChannelSpan, StoreResult};
use crate::runtime::span;

/// How long to wait for a message in flight from another node before reading it from the store.
pub(super) const GAP_WAIT: Duration = Duration::from_millis(50);
/// Retry delay while the store is unavailable.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(1);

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
pub(super) struct ChannelPosition {
    /// Live messages start after this seq.
    pub seq: u64,
    /// Whether all requested messages are still available.
    pub recovered: Option<bool>,
}

/// Returns the seq after which replay starts on a channel at `position`, and whether the whole
/// requested range is available.
pub(super) fn replay_start(
    from: Option<Start>,
    position: u64,
    span: ChannelSpan,
) -> (u64, Option<bool>) {
    let oldest = span.begins_behind();
    match from {
        None => (position, None),
        Some(Start::Last(count)) => (
            position.saturating_sub(count).max(oldest).min(position),
            None,
        ),
        // The seq is from another channel, or from one that has since been deleted.
        Some(Start::Since(seq)) if seq > position => (position, Some(false)),
        Some(Start::Since(seq)) => (seq.max(oldest).min(position), Some(seq >= oldest)),
    }
}

impl Room {
    pub fn history(&self) -> History<'_> {
        History::of(&self.rooms.context, self.app, &self.channel)
    }

    /// Starts ordered delivery if necessary, catches this node up with the store, and returns the
    /// stored range.
    pub async fn sync(&self, retention: Retention) -> StoreResult<ChannelSpan> {
        self.inner.lock().order.get_or_insert_default();
        let span = self.history().span(retention).await?;
        {
            let mut inner = self.inner.lock();
            let Inner { members, order, .. } = &mut *inner;
            if let Some(order) = order.as_mut().filter(|order| !order.has_begun()) {
                let next = order.begin(span.last, self.rooms.context.environment.now().unix_ms());
                self.deliver(members, &next);
            }
        }

        // A subscriber coming from another node may be ahead of this one.
        self.read_up_to(span.last).await?;
        Ok(span)
    }

    /// Adds a subscriber (`None` if it has unsubscribed meanwhile). It receives the member list,
    /// then any requested history, then everything published from now on.
    pub fn enter(
        &self,
        member: Option<Member>,
        span: Option<ChannelSpan>,
        from: Option<Start>,
    ) -> Option<ChannelPosition> {
        let mut inner = self.inner.lock();
        let Some(span) = span else {
            member
                .into_iter()
                .for_each(|member| self.admit(&mut inner, member));
            return from.is_some().then_some(ChannelPosition {
                seq: 0,
                recovered: Some(false),
            });
        };

        let position = inner
            .order
            .as_ref()
            .map_or(span.last, |order| order.position());
        let (behind, recovered) = replay_start(from, position, span);
        if let Some(mut member) = member {
            member.replay(Replay {
                behind,
                up_to: position,
            });
            self.admit(&mut inner, member);
        }

        Some(ChannelPosition {
            seq: position,
            recovered,
        })
    }

    /// Schedules a replay for an existing subscriber.
    pub async fn rewind(
        &self,
        id: u64,
        retention: Retention,
        from: Option<Start>,
    ) -> StoreResult<Option<ChannelPosition>> {
        let span = self.history().span(retention).await?;
        let mut inner = self.inner.lock();
        let position = inner
            .order
            .as_ref()
            .map_or(span.last, |order| order.position());

        let Some(member) = inner.members.get_mut(id) else {
            return Ok(None);
        };

        let (behind, recovered) = replay_start(from, position, span);
        if from.is_some() {
            member.replay(Replay {
                behind,
                up_to: position,
            });
        }

        Ok(Some(ChannelPosition {
            seq: position,
            recovered,
        }))
    }

    /// Reads and delivers the messages this node missed, through seq `up_to`.
    pub async fn read_up_to(&self, up_to: u64) -> StoreResult<()> {
        loop {
            let position = match &self.inner.lock().order {
                Some(order) if order.has_begun() && order.position() < up_to => order.position(),
                _ => return Ok(()),
            };
            let read = self.history().read(position, up_to).await?;
            let mut inner = self.inner.lock();
            let Inner { members, order, .. } = &mut *inner;
            let Some(order) = order else { return Ok(()) };

            // Seqs missing from the store have expired and are skipped.
            let mut next = Vec::new();
            let now_ms = self.rooms.context.environment.now().unix_ms();
            if read.is_empty() {
                next.extend(order.skip_to(up_to, now_ms));
            }

            for (seq, message) in read {
                next.extend(order.skip_to(seq - 1, now_ms));
                // Timestamp 0: all that matters is that it was published in the past.
                next.extend(order.hear(seq, 0, message, now_ms));
            }
            self.deliver(members, &next);
        }
    }

    /// Fills gaps from the store if the messages do not arrive within `GAP_WAIT`.
    pub(super) fn fill_gaps(&self) {
        let Some(room) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            tokio::time::sleep(GAP_WAIT).await;
            loop {
                let gap = {
                    let mut inner = room.inner.lock();
                    let gap = inner.order.as_ref().and_then(|order| order.gap());
                    inner.is_filling = gap.is_some();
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

    /// Sends a subscriber its requested history, then the messages buffered meanwhile.
    pub(super) fn replay(&self, id: u64) {
        let Some(room) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            let is_new = room
                .inner
                .lock()
                .members
                .get_mut(id)
                .and_then(Member::begin_reading);
            if is_new.is_none() {
                return;
            }

            let history = room.history();
            loop {
                let (sink, Replay { behind, up_to }) = {
                    let mut inner = room.inner.lock();
                    let Some(member) = inner.members.get_mut(id) else {
                        return;
                    };
                    match member.missing() {
                        Some(replay) => (member.sink.clone(), replay),
                        None => return member.go_live(),
                    }
                };

                let read = match history.read(behind, up_to).await {
                    Ok(read) => read,
                    Err(error) => {
                        tracing::warn!(%error, "cannot read a channel's history");
                        return sink.close(
                            CloseCode::Disconnected,
                            "the store is unavailable. Retry later",
                        );
                    }
                };

                let last = read.last().map_or(up_to, |(seq, _)| *seq);
                let frames = {
                    let mut inner = room.inner.lock();
                    let Some(member) = inner.members.get_mut(id) else {
                        return;
                    };
                    let messages = read
                        .iter()
                        .filter_map(|(_, message)| Message::read(message))
                        .collect::<Vec<_>>();
                    room.encode_for(member, &messages)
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

    /// Writes and advances under one lock, so that a subscriber's position is exact whenever it
    /// leaves.
    fn write_replayed(&self, id: u64, frames: &Bytes, last: u64) -> Outcome {
        let mut inner = self.inner.lock();
        let Some(member) = inner.members.get_mut(id) else {
            return Outcome::Gone;
        };

        let outcome = if frames.is_empty() {
            Outcome::Taken
        } else {
            member
                .sink
                .write(Class::Stream, std::slice::from_ref(frames))
        };
        if outcome == Outcome::Taken {
            member.advance_replay(last);
        }
        outcome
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
            assert_eq!(
                replay_start(from, position, span),
                want,
                "{from:?} at {position}"
            );
        }

        assert_eq!(
            replay_start(Some(Start::Since(0)), 0, ChannelSpan::default()),
            (0, Some(true))
        );
    }
}
