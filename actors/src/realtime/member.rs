//! A channel subscriber and its backlog. It gets the member list first, then the history it asked
//! for, then what was published meanwhile.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::wire::websocket::CloseCode;
use smol_str::SmolStr;

use super::peer::Peer;
use super::replay::Replay;
use crate::connections::handler::SocketHandler;
use crate::egress::{Class, OfOutlet, Outcome, OutletId, Sink};
use crate::presence::Tracked;

/// Bytes of live messages buffered while a subscriber catches up.
pub(super) const WAITING_BYTES_MAX: usize = 1024 * 1024;

/// A subscribed connection.
pub(super) struct Member {
    pub id: u64,
    pub peer: Arc<Peer>,
    /// The peer's sink, held here to save a fan-out one memory access.
    pub sink: Arc<Sink>,
    pub with_metadata: bool,
    pub sees_others: bool,
    pub state: State,
    /// The member's position among those that have entered the room.
    pub number: u32,
    pub tracked: Option<Box<Tracked>>,
    more: Option<Box<More>>,
}

/// Largest backlog written in one go; a larger one is paged from the store if possible.
const AT_ONCE_BYTES_MAX: usize = 64 * 1024;

/// Fields that few subscribers need.
struct More {
    /// The connection id, which differs from the member id if it subscribes under an alias or in a
    /// group.
    by: u64,
    /// The subscriber's alias for the channel.
    label: Option<SmolStr>,
    /// Whether the member receives only its share of a group's messages.
    shares: bool,
    rest: Option<Rest>,
}

/// What a subscriber must receive before it goes live.
struct Rest {
    replay: Replay,
    /// Messages published during the replay.
    waiting: Vec<Bytes>,
    /// The last seq in `waiting`, if all of those messages are stored.
    waiting_to: Option<u64>,
    /// Whether a task is reading the replay from the store.
    is_coming: bool,
}

pub(super) enum State {
    /// The member list has not been sent yet; messages are buffered until it is.
    New(Vec<Bytes>),
    Live,
    /// The sink was full; presence changes of these peers are sent once it drains.
    Behind(BTreeSet<SmolStr>),
}

impl OfOutlet for Member {
    fn outlet_id(&self) -> OutletId {
        self.id
    }
}

impl Member {
    pub fn new(peer: &Arc<Peer>, with_metadata: bool, sees_others: bool) -> Self {
        Self {
            id: peer.id,
            peer: peer.clone(),
            sink: peer.sink.clone(),
            with_metadata,
            sees_others,
            state: State::New(Vec::new()),
            number: 0,
            tracked: None,
            more: None,
        }
    }

    pub fn peer_id(&self) -> &SmolStr {
        &self.peer.grant.peer
    }

    /// Sets a separate member id and a channel alias. `shares` makes it a group member.
    pub fn also(mut self, id: u64, label: SmolStr, shares: bool) -> Self {
        let by = std::mem::replace(&mut self.id, id);
        self.more = Some(Box::new(More {
            by,
            label: Some(label),
            shares,
            rest: None,
        }));
        self
    }

    /// Schedules a replay ahead of live messages. Does nothing for group members or during another
    /// replay.
    pub fn replay(&mut self, replay: Replay) {
        let by = self.id;
        let more = self.more.get_or_insert_with(|| {
            Box::new(More {
                by,
                label: None,
                shares: false,
                rest: None,
            })
        });
        if !more.shares && more.rest.is_none() {
            let waiting_to = Some(replay.up_to);
            more.rest = Some(Rest {
                replay,
                waiting: Vec::new(),
                waiting_to,
                is_coming: false,
            });
        }
    }

    fn rest(&mut self) -> Option<&mut Rest> {
        self.more.as_mut()?.rest.as_mut()
    }

    /// Claims the replay for the calling task. Returns `None` if there is none or it is already
    /// claimed.
    pub fn begin_reading(&mut self) -> Option<()> {
        let rest = self.rest()?;
        (!std::mem::replace(&mut rest.is_coming, true)).then_some(())
    }

    /// The range still to be read from the store. A large buffered backlog is merged into it, so
    /// that it is sent in pages.
    pub fn missing(&mut self) -> Option<Replay> {
        let rest = self.rest()?;
        let is_much = || rest.waiting.iter().map(Bytes::len).sum::<usize>() > AT_ONCE_BYTES_MAX;
        if let Some(waiting_to) = rest
            .waiting_to
            .filter(|_| rest.replay.behind >= rest.replay.up_to && is_much())
        {
            rest.replay.up_to = waiting_to;
            rest.waiting.clear();
        }
        Some(rest.replay).filter(|replay| replay.behind < replay.up_to)
    }

    /// The last seq that was sent, while a replay is under way.
    pub fn replayed(&mut self) -> Option<u64> {
        self.rest().map(|rest| rest.replay.behind)
    }

    /// Advances the replay to `seq`.
    pub fn advance_replay(&mut self, seq: u64) {
        if let Some(rest) = self.rest() {
            rest.replay.behind = seq;
        }
    }

    /// Flushes buffered messages and switches to live delivery.
    pub fn go_live(&mut self) {
        let Some(rest) = self.more.as_mut().and_then(|more| more.rest.take()) else {
            return;
        };
        if self.label().is_none() {
            self.more = None;
        }
        self.take_all(rest.waiting);
    }

    pub fn take_all(&mut self, waiting: Vec<Bytes>) {
        let _is_there = waiting
            .into_iter()
            .all(|frames| self.take(frames, None) == Outcome::Taken);
    }

    pub fn by(&self) -> u64 {
        self.more.as_ref().map_or(self.id, |more| more.by)
    }

    /// Whether the member receives only its share of a group's messages.
    pub fn shares(&self) -> bool {
        self.more.as_ref().is_some_and(|more| more.shares)
    }

    /// The subscriber's alias for the channel, if any.
    pub fn label(&self) -> Option<&SmolStr> {
        self.more.as_ref()?.label.as_ref()
    }

    /// Writes or buffers messages. `stored` is their seq range if they are stored, which lets a
    /// full connection catch up later instead of being closed.
    pub fn take(&mut self, frames: Bytes, stored: Option<Replay>) -> Outcome {
        let fits = |waiting: &[Bytes]| {
            waiting.iter().map(Bytes::len).sum::<usize>() + frames.len() <= WAITING_BYTES_MAX
        };
        if let Some(rest) = self.more.as_mut().and_then(|more| more.rest.as_mut()) {
            let waiting_to = stored
                .filter(|_| rest.waiting_to.is_some())
                .map(|stored| stored.up_to);
            if fits(&rest.waiting) {
                rest.waiting.push(frames);
                rest.waiting_to = waiting_to;
                return Outcome::Taken;
            }

            if let Some(up_to) = waiting_to {
                rest.waiting.clear();
                rest.replay.up_to = up_to;
                rest.waiting_to = waiting_to;
                return Outcome::Taken;
            }
        } else if let State::New(waiting) = &mut self.state {
            if fits(waiting) {
                waiting.push(frames);
                return Outcome::Taken;
            }
        } else {
            match self.sink.write(Class::Broadcast, &[frames]) {
                Outcome::Full => {}
                outcome => return outcome,
            }
            if let Some(stored) = stored {
                self.replay(stored);
                return Outcome::Full;
            }
        }

        self.peer
            .close(CloseCode::Overloaded, "the client is reading too slowly");
        Outcome::Gone
    }
}
