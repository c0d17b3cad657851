//! A connection's table of subscriptions, and the direct messages that wait for one of them.

use std::sync::Arc;

use bytes::Bytes;
use muster_protocol::realtime::namespace::SubscribeOptions;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::record::terms::Lane;
use smol_str::SmolStr;
use tokio::sync::OnceCell;

use super::patterns::{Listening, PatternSubscription};
use super::peer::Peer;
use super::room::Room;
use super::slots::Slots;
use crate::ports::store::SubscriptionKey;
use crate::presence::Tracked;
use crate::queues::Caller;

/// Subscriptions per connection.
pub const CHANNELS_MAX: usize = 100;
/// Bytes of direct messages held back until the peer has the member list.
const HELD_BYTES_MAX: usize = 256 * 1024;

/// A connection's subscriptions and held direct messages.
#[derive(Default)]
pub(super) struct Channels {
    pub list: Vec<Subscribed>,
    last_generation: u32,
    /// Lives from the first pattern subscription until the connection ends.
    pub listening: Option<Arc<OnceCell<Listening>>>,
    /// Number of live `Due` guards: member lists, or the welcome frame, not yet sent.
    due: u32,
    held: Option<Box<HeldMessages>>,
    /// How many answers named a delivery that the connection did not hold.
    pub late_answers: u16,
    /// How many replies to interventions are exempt from the rate: one for each that the connection
    /// was sent.
    pub free_replies: u16,
}

#[derive(Default)]
struct HeldMessages {
    frames: Vec<Bytes>,
    bytes: usize,
}

pub(super) struct Subscribed {
    pub name: SmolStr,
    /// Tells repeated subscriptions to one name apart.
    generation: u32,
    pub target: Target,
}

pub(super) enum Target {
    /// The subscription is in progress.
    Pending,
    Room(InRoom),
    Pattern(PatternSubscription),
}

/// Room membership; dropping it leaves the room.
pub(super) struct InRoom {
    pub room: Arc<Room>,
    pub id: u64,
    /// The group's name and the membership in it.
    pub shares: Option<Box<(String, Share)>>,
    /// Set on a channel with history.
    pub key: Option<Box<SubscriptionKey>>,
}

/// How a group member receives its share of messages.
pub(super) enum Share {
    RoundRobin { _tracked: Tracked },
    BySlots(Slots),
}

impl Subscribed {
    fn slots(&self) -> Option<&Slots> {
        let Target::Room(place) = &self.target else {
            return None;
        };
        match &place.shares.as_ref()?.1 {
            Share::BySlots(slots) => Some(slots),
            Share::RoundRobin { .. } => None,
        }
    }
}

impl Drop for InRoom {
    fn drop(&mut self) {
        self.room.leave(self.id);
    }
}

pub(super) enum SubscribeStart {
    New(u32),
    /// Already subscribed, with this member id.
    Again(Arc<Room>, u64),
}

impl Channels {
    /// Holds a direct message while the peer may not know its sender yet. Returns the frames to
    /// write now.
    pub fn hold(&mut self, frame: &Bytes) -> Vec<Bytes> {
        if self.due == 0 {
            return vec![frame.clone()];
        }

        let held = self.held.get_or_insert_default();
        held.bytes += frame.len();
        held.frames.push(frame.clone());
        if held.bytes <= HELD_BYTES_MAX {
            Vec::new()
        } else {
            self.release()
        }
    }

    fn release(&mut self) -> Vec<Bytes> {
        self.held.take().map(|held| held.frames).unwrap_or_default()
    }

    /// Returns `Some(with_metadata)` if a pattern matches the channel, unless the peer already
    /// receives its messages through a direct subscription.
    pub fn wants(&self, channel: &str) -> Option<bool> {
        let mut wanted = None;
        for subscribed in &self.list {
            match &subscribed.target {
                Target::Pattern(pattern) if pattern.pattern.matches(channel) => {
                    wanted = Some(wanted.unwrap_or(false) || pattern.with_metadata);
                }
                Target::Room(place) if place.shares.is_none() && place.room.channel == channel => {
                    return None;
                }
                _ => {}
            }
        }

        wanted
    }

    /// The worker identities under which this connection holds group messages.
    pub fn callers(&self) -> Vec<(Caller, Lane)> {
        self.list
            .iter()
            .filter_map(Subscribed::slots)
            .map(Slots::caller)
            .collect()
    }

    pub fn set_slots(&mut self, name: &str, slots: Option<usize>) {
        if let Some((place, slots)) = self
            .find(name)
            .and_then(|subscribed| subscribed.slots())
            .zip(slots)
        {
            place.set(slots);
        }
    }

    fn find(&mut self, name: &str) -> Option<&mut Subscribed> {
        self.list
            .iter_mut()
            .find(|subscribed| subscribed.name == name)
    }

    /// Starts a subscription. Also returns the membership it replaces, for example when the group
    /// changes.
    pub fn begin(
        &mut self,
        name: &SmolStr,
        options: &SubscribeOptions,
    ) -> Result<(SubscribeStart, Target), Problem> {
        self.last_generation = self.last_generation.wrapping_add(1);
        let generation = self.last_generation;
        if let Some(subscribed) = self.find(name) {
            if let Target::Room(place) = &subscribed.target
                && place.shares.as_ref().map(|shares| shares.0.as_str()) == options.group.as_deref()
                && subscribed.slots().is_some() == options.slots.is_some()
            {
                return Ok((
                    SubscribeStart::Again(place.room.clone(), place.id),
                    Target::Pending,
                ));
            }

            subscribed.generation = generation;
            let left = match &subscribed.target {
                Target::Room(_) => std::mem::replace(&mut subscribed.target, Target::Pending),
                _ => Target::Pending,
            };
            return Ok((SubscribeStart::New(generation), left));
        }

        if self.list.len() >= CHANNELS_MAX {
            return Err(Problem::ChannelLimitExceeded);
        }

        if self.list.is_empty() {
            // Most connections have one subscription.
            self.list.reserve_exact(1);
        }

        self.list.push(Subscribed {
            name: name.clone(),
            generation,
            target: Target::Pending,
        });
        Ok((SubscribeStart::New(generation), Target::Pending))
    }

    /// Returns a pending subscription unless it was cancelled or superseded.
    pub fn wanted(&mut self, name: &str, generation: u32) -> Option<&mut Subscribed> {
        self.find(name)
            .filter(|subscribed| subscribed.generation == generation)
    }

    /// Takes all subscriptions, which cancels those in progress. No frame is read after this, so
    /// none begins.
    pub fn end(&mut self) -> impl Sized + use<> {
        self.held = None;
        (std::mem::take(&mut self.list), self.listening.take())
    }
}

/// Holds back direct messages until the peer has been sent what must precede them. Dropping the
/// guard releases the messages.
pub(super) struct Due(Arc<Peer>);

impl Due {
    pub fn new(peer: &Arc<Peer>) -> Self {
        peer.channels.lock().due += 1;
        Self(peer.clone())
    }
}

impl Drop for Due {
    fn drop(&mut self) {
        let mut channels = self.0.channels.lock();
        channels.due -= 1;
        if channels.due == 0 {
            // Under the lock, so that nothing overtakes them.
            channels
                .release()
                .iter()
                .for_each(|frame| self.0.broadcast(frame));
        }
    }
}
