//! One subscriber of a channel, with the messages that are buffered for it. A new subscriber first
//! receives the member list, then the history that it requested, and then the messages that were
//! published in the meantime. On a channel with history, each message has a sequence number (seq).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::wire::websocket::CloseCode;
use smol_str::SmolStr;

use super::replay::Replay;
use super::socket::PeerHandle;
use crate::egress::{Class, OfOutlet, Outcome, OutletId, Sink};
use crate::presence::Tracked;

/// How many bytes of live messages may be buffered while a subscriber catches up.
pub(super) const WAITING_BYTES_MAX: usize = 1024 * 1024;

/// A subscribed connection.
pub(super) struct Member {
    pub id: u64,
    pub peer: Arc<dyn PeerHandle>,
    /// The connection's output. Storing it here saves one memory access per subscriber when a
    /// message is delivered.
    pub sink: Arc<Sink>,
    /// Whether messages include their sender's metadata.
    pub with_metadata: bool,
    /// Whether the subscriber receives the member list and its changes.
    pub sees_others: bool,
    pub state: State,
    /// Orders the members by the time at which they joined.
    pub number: u32,
    /// The member's presence entry, which is removed when this is dropped.
    pub tracked: Option<Box<Tracked>>,
    more: Option<Box<More>>,
}

/// The largest buffer that is written all at once. If a larger buffer contains only stored
/// messages, they are read from the store in pages instead.
const AT_ONCE_BYTES_MAX: usize = 64 * 1024;

/// Fields that few subscribers need. They are boxed to keep the other subscribers small.
struct More {
    /// The connection id. It differs from the member id if the subscription's name has options or
    /// escapes, or if the member is in a group.
    by: u64,
    /// The channel name to use in this subscriber's frames.
    label: Option<SmolStr>,
    /// Whether the member is in a group, and so receives only the messages that are routed to it.
    shares: bool,
    rest: Option<Rest>,
}

/// The messages that a subscriber must receive before live delivery starts.
struct Rest {
    replay: Replay,
    /// Messages published during the replay.
    waiting: Vec<Bytes>,
    /// The last seq in the buffer, or `None` if the buffer has a message that is not stored.
    waiting_to: Option<u64>,
    /// Whether a task is reading the replay from the store.
    is_coming: bool,
}

pub(super) enum State {
    /// The member list has not been sent yet; messages are buffered until it is.
    New(Vec<Bytes>),
    Live,
    /// The connection's output was full, so presence changes are withheld until it drains.
    Behind(Box<MissedPresence>),
}

/// The peers that joined or left while a subscriber's output was full.
pub(super) struct MissedPresence {
    pub peer_ids: BTreeSet<SmolStr>,
}

impl OfOutlet for Member {
    fn outlet_id(&self) -> OutletId {
        self.id
    }
}

impl Member {
    pub fn new(peer: &Arc<dyn PeerHandle>, with_metadata: bool, sees_others: bool) -> Self {
        Self {
            id: peer.socket().id,
            peer: peer.clone(),
            sink: peer.socket().sink.clone(),
            with_metadata,
            sees_others,
            state: State::New(Vec::new()),
            number: 0,
            tracked: None,
            more: None,
        }
    }

    pub fn peer_id(&self) -> &SmolStr {
        &self.peer.socket().grant.peer
    }

    /// Gives the member its own id and channel name, so that one connection can subscribe to a
    /// channel more than once.
    pub fn also(mut self, id: u64, label: SmolStr, is_in_group: bool) -> Self {
        let connection_id = std::mem::replace(&mut self.id, id);
        self.more = Some(Box::new(More {
            by: connection_id,
            label: Some(label),
            shares: is_in_group,
            rest: None,
        }));
        self
    }

    /// Schedules a replay ahead of live messages. Does nothing for group members or during another
    /// replay.
    pub fn replay(&mut self, replay: Replay) {
        let connection_id = self.id;
        let extras = self.more.get_or_insert_with(|| {
            Box::new(More {
                by: connection_id,
                label: None,
                shares: false,
                rest: None,
            })
        });
        if !extras.shares && extras.rest.is_none() {
            let last_buffered_seq = Some(replay.up_to);
            extras.rest = Some(Rest {
                replay,
                waiting: Vec::new(),
                waiting_to: last_buffered_seq,
                is_coming: false,
            });
        }
    }

    fn rest(&mut self) -> Option<&mut Rest> {
        self.more.as_mut()?.rest.as_mut()
    }

    /// Claims the replay for the calling task. Returns `false` if there is no replay, or if another
    /// task has claimed it.
    pub fn begin_reading(&mut self) -> bool {
        self.rest()
            .is_some_and(|catch_up| !std::mem::replace(&mut catch_up.is_coming, true))
    }

    /// Returns the range that must still be read from the store. If the replay has finished but the
    /// buffer is large, the buffer is discarded and its range is returned, so that it is sent in
    /// pages.
    pub fn missing(&mut self) -> Option<Replay> {
        let catch_up = self.rest()?;
        let is_replay_finished = catch_up.replay.behind >= catch_up.replay.up_to;
        if let Some(last_buffered_seq) = catch_up.waiting_to
            && is_replay_finished
            && total_bytes(&catch_up.waiting) > AT_ONCE_BYTES_MAX
        {
            catch_up.replay.up_to = last_buffered_seq;
            catch_up.waiting.clear();
        }

        (catch_up.replay.behind < catch_up.replay.up_to).then_some(catch_up.replay)
    }

    /// Returns the last seq that was sent, or `None` if no replay is in progress.
    pub fn replayed(&mut self) -> Option<u64> {
        self.rest().map(|catch_up| catch_up.replay.behind)
    }

    /// Advances the replay to `seq`.
    pub fn advance_replay(&mut self, seq: u64) {
        if let Some(catch_up) = self.rest() {
            catch_up.replay.behind = seq;
        }
    }

    /// Flushes buffered messages and switches to live delivery.
    pub fn go_live(&mut self) {
        let Some(catch_up) = self.more.as_mut().and_then(|extras| extras.rest.take()) else {
            return;
        };
        if self.label().is_none() {
            self.more = None;
        }
        self.take_all(catch_up.waiting);
    }

    pub fn take_all(&mut self, buffer: Vec<Bytes>) {
        for frames in buffer {
            if self.take(frames, None) != Outcome::Taken {
                break;
            }
        }
    }

    pub fn by(&self) -> u64 {
        self.more.as_ref().map_or(self.id, |extras| extras.by)
    }

    pub fn shares(&self) -> bool {
        self.more.as_ref().is_some_and(|extras| extras.shares)
    }

    /// Returns the channel name to use in this subscriber's frames, if the member has its own.
    pub fn label(&self) -> Option<&SmolStr> {
        self.more.as_ref()?.label.as_ref()
    }

    /// Writes or buffers messages. If the messages are stored, `stored_range` has their seqs, and a
    /// subscriber that is too slow can read them from the store later. Otherwise a slow subscriber
    /// is disconnected.
    pub fn take(&mut self, frames: Bytes, stored_range: Option<Replay>) -> Outcome {
        let fits = |buffer: &[Bytes]| total_bytes(buffer) + frames.len() <= WAITING_BYTES_MAX;

        if let Some(catch_up) = self.more.as_mut().and_then(|extras| extras.rest.as_mut()) {
            let last_buffered_seq = catch_up
                .waiting_to
                .and(stored_range)
                .map(|range| range.up_to);
            if fits(&catch_up.waiting) {
                catch_up.waiting.push(frames);
                catch_up.waiting_to = last_buffered_seq;
                return Outcome::Taken;
            }

            // The buffer is full. If all of its messages are stored, the replay can cover them
            // instead.
            if let Some(up_to) = last_buffered_seq {
                catch_up.waiting.clear();
                catch_up.replay.up_to = up_to;
                catch_up.waiting_to = last_buffered_seq;
                return Outcome::Taken;
            }
        } else if let State::New(buffer) = &mut self.state {
            if fits(buffer) {
                buffer.push(frames);
                return Outcome::Taken;
            }
        } else {
            match self.sink.write(Class::Broadcast, &[frames]) {
                Outcome::Full => {}
                outcome => return outcome,
            }
            if let Some(stored_range) = stored_range {
                self.replay(stored_range);
                return Outcome::Full;
            }
        }

        self.peer
            .socket()
            .close(CloseCode::Overloaded, "the client is reading too slowly");
        Outcome::Gone
    }
}

pub(super) fn total_bytes(frames: &[Bytes]) -> usize {
    frames.iter().map(Bytes::len).sum()
}
