//! The channel subscriptions of a connection.
//!
//! Clients drop messages from peers they do not know, so a subscription is answered only once the other members know
//! the newcomer. That takes a presence flush here and a round trip to the other nodes, ordered after the presence
//! update. Concurrent subscriptions share one.
//!
//! The member list follows once a pong shows that the answer was read, because a client that receives both together
//! loses the list. Channel messages and direct messages to the peer wait until then. A silent node prolongs that by up
//! to two seconds; a newcomer for whom over 1 MiB arrives meanwhile is closed as too slow, and reconnects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::bridge::topic_of;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::namespace::{SubscribeOptions, split_options};
use muster_protocol::realtime::pattern::Pattern;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::tasks::queues::Lane;
use muster_protocol::wire::topic::Mount;
use smol_str::SmolStr;
use tokio::sync::{OnceCell, oneshot};

use super::groups::{Place, groups_topic};
use super::member::Member;
use super::patterns::{Listening, Wanted};
use super::peer::Peer;
use super::replay::Standing;
use super::room::Room;
use super::slots::Slots;
use super::tracking::shown;
use super::usage::Features;
use crate::egress::{Class, Outcome};
use crate::presence::Tracked;
use crate::tasks::queues::Caller;

/// Subscriptions per connection.
pub const CHANNELS_MAX: usize = 100;
/// How long to wait for a client's read confirmation before continuing without it.
const READ_WITHIN: Duration = Duration::from_millis(500);
/// Bytes of direct messages held back until the peer has the member list.
const HELD_BYTES_MAX: usize = 256 * 1024;

/// A connection's subscriptions and held direct messages.
#[derive(Default)]
pub(super) struct Channels {
    list: Vec<Subscribed>,
    turns: u32,
    /// Lives from the first pattern subscription until the connection ends.
    listening: Option<Arc<OnceCell<Listening>>>,
    /// Number of live `Due` guards: member lists, or the welcome frame, not yet sent.
    due: u32,
    held: Option<Box<Held>>,
}

#[derive(Default)]
struct Held {
    frames: Vec<Bytes>,
    bytes: usize,
}

struct Subscribed {
    name: SmolStr,
    /// Generation number that tells repeated subscriptions to one name apart.
    turn: u32,
    kept: Kept,
}

enum Kept {
    /// The subscription is in progress.
    Nothing,
    Room(InRoom),
    Pattern(Wanted),
}

/// Room membership; dropping it leaves the room.
struct InRoom {
    room: Arc<Room>,
    id: u64,
    /// The group's name and the membership in it.
    shares: Option<Box<(String, Share)>>,
}

/// How a group member receives its share of messages.
enum Share {
    ByTurns { _tracked: Tracked },
    BySlots(Slots),
}

impl Subscribed {
    fn slots(&self) -> Option<&Slots> {
        let Kept::Room(place) = &self.kept else { return None };
        match &place.shares.as_ref()?.1 {
            Share::BySlots(slots) => Some(slots),
            Share::ByTurns { .. } => None,
        }
    }
}

impl Drop for InRoom {
    fn drop(&mut self) {
        self.room.leave(self.id);
    }
}

enum Begun {
    New(u32),
    /// Already subscribed, with this member id.
    Again(Arc<Room>, u64),
}

/// A parsed subscription request.
#[derive(Clone)]
pub(super) struct Asked {
    /// The name as the client sent it, including any options.
    pub name: SmolStr,
    pub channel: SmolStr,
    pub with_metadata: bool,
    pub wishes: SubscribeOptions,
    features: Features,
}

impl Channels {
    /// Holds a direct message while the peer may not know its sender yet. Returns the frames to write now.
    pub fn hold(&mut self, frame: &Bytes) -> Vec<Bytes> {
        if self.due == 0 {
            return vec![frame.clone()];
        }
        let held = self.held.get_or_insert_default();
        held.bytes += frame.len();
        held.frames.push(frame.clone());
        if held.bytes <= HELD_BYTES_MAX { Vec::new() } else { self.release() }
    }

    fn release(&mut self) -> Vec<Bytes> {
        self.held.take().map(|held| held.frames).unwrap_or_default()
    }

    /// Returns `Some(with_metadata)` if a pattern matches the channel, unless the peer already receives its messages
    /// through a direct subscription.
    pub fn wants(&self, channel: &str) -> Option<bool> {
        let mut wanted = None;
        for subscribed in &self.list {
            match &subscribed.kept {
                Kept::Pattern(pattern) if pattern.pattern.matches(channel) => {
                    wanted = Some(wanted.unwrap_or(false) || pattern.with_metadata);
                }
                Kept::Room(place) if place.shares.is_none() && place.room.channel == channel => return None,
                _ => {}
            }
        }
        wanted
    }

    pub fn names(&self) -> Vec<String> {
        self.list.iter().map(|subscribed| subscribed.name.to_string()).collect()
    }

    /// The worker identities under which this connection holds group messages.
    pub fn callers(&self) -> Vec<(Caller, Lane)> {
        self.list.iter().filter_map(Subscribed::slots).map(Slots::caller).collect()
    }

    fn set_slots(&mut self, asked: &Asked) {
        if let Some((place, slots)) =
            self.find(&asked.name).and_then(|subscribed| subscribed.slots()).zip(asked.wishes.slots)
        {
            place.set(slots);
        }
    }

    fn find(&mut self, name: &str) -> Option<&mut Subscribed> {
        self.list.iter_mut().find(|subscribed| subscribed.name == name)
    }

    /// Starts a subscription. Also returns the membership it replaces, for example when the group changes.
    fn begin(&mut self, name: &SmolStr, wishes: &SubscribeOptions) -> Result<(Begun, Kept), Problem> {
        self.turns = self.turns.wrapping_add(1);
        let turn = self.turns;
        if let Some(subscribed) = self.find(name) {
            if let Kept::Room(place) = &subscribed.kept
                && place.shares.as_ref().map(|shares| shares.0.as_str()) == wishes.group.as_deref()
                && subscribed.slots().is_some() == wishes.slots.is_some()
            {
                return Ok((Begun::Again(place.room.clone(), place.id), Kept::Nothing));
            }
            subscribed.turn = turn;
            let left = match &subscribed.kept {
                Kept::Room(_) => std::mem::replace(&mut subscribed.kept, Kept::Nothing),
                _ => Kept::Nothing,
            };
            return Ok((Begun::New(turn), left));
        }
        if self.list.len() >= CHANNELS_MAX {
            return Err(Problem::ChannelLimitExceeded);
        }
        if self.list.is_empty() {
            // Most connections have one subscription.
            self.list.reserve_exact(1);
        }
        self.list.push(Subscribed { name: name.clone(), turn, kept: Kept::Nothing });
        Ok((Begun::New(turn), Kept::Nothing))
    }

    /// Returns a pending subscription unless it was cancelled or superseded.
    fn wanted(&mut self, name: &str, turn: u32) -> Option<&mut Subscribed> {
        self.find(name).filter(|subscribed| subscribed.turn == turn)
    }

    /// Takes all subscriptions, which cancels those in progress. No frame is read after this, so none begins.
    pub fn end(&mut self) -> impl Sized + use<> {
        self.held = None;
        (std::mem::take(&mut self.list), self.listening.take())
    }
}

/// Holds back direct messages until the peer has been sent what must precede them. Dropping it releases them.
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
            channels.release().iter().for_each(|frame| self.0.broadcast(frame));
        }
    }
}

impl Peer {
    /// Subscribes to a channel or pattern; replies asynchronously.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        name: SmolStr,
        with_metadata: bool,
        wishes: SubscribeOptions,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let asked = self.asked(name, with_metadata, wishes)?;
        let pattern = Pattern::parse(&asked.channel).ok().filter(Pattern::has_wildcard);
        match &pattern {
            Some(_) if asked.wishes != SubscribeOptions::default() => return Err(Problem::InvalidRequest),
            Some(pattern) => self.grant.may_listen(pattern)?,
            None => self.grant.may_on(Action::Subscribe, &asked.channel)?,
        }
        if let Some((mount, topic)) = self.topic_of(&asked.channel)? {
            return self.subscribe_topic(mount, topic, &asked.name, &asked.wishes, request);
        }
        let (begun, _left) = self.channels.lock().begin(&asked.name, &asked.wishes)?;
        let request: Option<Box<str>> = request.map(Into::into);
        let peer = self.clone();
        // Spawned because it waits for other nodes and the store.
        tokio::spawn(async move {
            let request = request.as_deref();
            match (begun, pattern) {
                (Begun::New(turn), Some(pattern)) => {
                    peer.listen(&asked.name, turn, Wanted { pattern, with_metadata }, request).await;
                }
                (Begun::New(turn), None) => peer.enter(&asked, turn, request).await,
                (Begun::Again(room, id), _) => peer.enter_again(&room, id, &asked, request).await,
            }
        });
        Ok(())
    }

    /// The Phoenix topic that a channel maps to in an agent-bound app. A peer that is not an agent needs a token naming
    /// the exact channel: a pattern never grants access to the owner's topics.
    pub(super) fn topic_of(&self, channel: &str) -> Result<Option<(Mount, String)>, Problem> {
        if !self.meter.is_bound() {
            return Ok(None);
        }
        let is_agent = self.agent().is_some();
        match topic_of(channel, is_agent)? {
            Some(_) if !is_agent && !self.grant.names(channel) => Err(Problem::ChannelNotAuthorized),
            topic => Ok(topic),
        }
    }

    /// Parses the subscription options and checks them against the channel's features.
    fn asked(&self, name: SmolStr, with_metadata: bool, wishes: SubscribeOptions) -> Result<Asked, Problem> {
        let features = |channel: &str| self.meter.features(channel);
        let mut asked =
            Asked { channel: name.clone(), features: features(&name), name, with_metadata, wishes };
        if let Some((channel, wishes)) =
            split_options(&asked.name).filter(|_| asked.wishes == SubscribeOptions::default())
            && features(channel) != Features::default()
        {
            asked = Asked { channel: channel.into(), features: features(channel), wishes: wishes?, ..asked };
        }
        match (&asked.wishes.group, asked.wishes.from) {
            (Some(_), _) if !asked.features.groups => Err(Problem::NotEnabled),
            // Groups have no replay: missed messages went to other members.
            (Some(_), Some(_)) => Err(Problem::InvalidRequest),
            _ => Ok(asked),
        }
    }

    async fn enter(self: &Arc<Self>, asked: &Asked, turn: u32, request: Option<&str>) {
        let Asked { name, channel, with_metadata, wishes, features } = asked;
        let slots = match self.open_slots(asked).await {
            Ok(slots) => slots,
            Err(problem) => {
                self.unsubscribe(name);
                return self.refuse(problem, request);
            }
        };
        let sees_others = self.grant.may(Action::Presence).is_ok();
        let due = sees_others.then(|| Due::new(self));
        let realtime = &self.realtime;
        let room = realtime.room(self.app(), channel);
        room.open(realtime).await;
        let span = match features.history {
            Some(retention) => match room.stand(realtime, retention).await {
                Ok(span) => Some(span),
                Err(error) => {
                    tracing::warn!(%error, "cannot read a channel's history");
                    self.unsubscribe(name);
                    self.refuse(Problem::BackendError, request);
                    return;
                }
            },
            None => None,
        };
        let mut member = Member::new(self, *with_metadata, sees_others);
        let mut id = self.id;
        if name != channel || wishes.group.is_some() {
            id = u64::from_be_bytes(self.realtime.context.environment.random());
            member = member.also(id, name.clone(), wishes.group.is_some());
        }
        let (standing, has_entered) = {
            let mut channels = self.channels.lock();
            let wanted = channels.wanted(name, turn);
            let has_entered = wanted.is_some();
            let standing = room.enter(realtime, has_entered.then_some(member), span, wishes.from);
            if let Some(subscribed) = wanted {
                let shares = wishes.group.as_ref().map(|group| {
                    let by_turns = || Share::ByTurns { _tracked: self.share(&room, id, group) };
                    Box::new((group.clone(), slots.map_or_else(by_turns, Share::BySlots)))
                });
                subscribed.kept = Kept::Room(InRoom { room: room.clone(), id, shares });
            }
            (standing, has_entered)
        };
        realtime.settled().await;
        self.acknowledge_standing(request, standing);
        if !has_entered {
            // A later subscription may have this id by now, and its member list need not be complete yet.
            return;
        }
        self.until_read().await;
        room.tell_all(id);
        drop(due);
        self.channels.lock().set_slots(asked);
    }

    /// Tracks the connection in presence as a group member.
    fn share(&self, room: &Room, id: u64, group: &str) -> Tracked {
        let realtime = &self.realtime;
        let node = realtime.context.cluster.me().name.as_str().into();
        let member = Place { id, by: self.id, node, group: group.into() };
        realtime.presence.track(groups_topic(room.topic()), member.key(), shown(Json::empty_object()))
    }

    async fn enter_again(&self, room: &Arc<Room>, id: u64, asked: &Asked, request: Option<&str>) {
        room.change(id, asked.with_metadata);
        self.channels.lock().set_slots(asked);
        let standing = match asked.features.history {
            None => None,
            Some(retention) => match room.rewind(&self.realtime, id, retention, asked.wishes.from).await {
                Ok(standing) => standing,
                Err(_) => return self.refuse(Problem::BackendError, request),
            },
        };
        // The first subscription may not have been announced yet.
        self.realtime.settled().await;
        self.acknowledge_standing(request, standing);
        self.until_read().await;
        room.tell_all(id);
    }

    fn acknowledge_standing(&self, request: Option<&str>, standing: Option<Standing>) {
        match (request, standing) {
            (Some(request), Some(Standing { seq, recovered })) => {
                self.write(&frame::subscribed(request, seq, recovered));
            }
            _ => self.acknowledge(request),
        }
    }

    async fn listen(self: &Arc<Self>, name: &SmolStr, turn: u32, wanted: Wanted, request: Option<&str>) {
        let listening = self.channels.lock().listening.get_or_insert_default().clone();
        listening.get_or_init(|| self.realtime.listen(self)).await;
        if let Some(subscribed) = self.channels.lock().wanted(name, turn) {
            subscribed.kept = Kept::Pattern(wanted);
        }
        self.acknowledge(request);
    }

    /// Waits until the client has read what was written to it.
    pub(super) async fn until_read(&self) {
        let (sender, read) = oneshot::channel();
        // The receiver may have timed out.
        self.life.when_read(&self.sink, Box::new(move || sender.send(()).unwrap_or_default()));
        let _late = tokio::time::timeout(READ_WITHIN, read).await;
    }

    /// Ends a subscription, if there is one.
    pub(super) fn unsubscribe(&self, name: &str) {
        if let Ok(Some((_, topic))) = self.topic_of(name) {
            return self.leave_topic(&topic);
        }
        let mut channels = self.channels.lock();
        let place = channels.list.iter().position(|subscribed| subscribed.name == name);
        let left = place.map(|place| channels.list.swap_remove(place));
        // Drop the subscription outside the lock.
        drop(channels);
        drop(left);
    }

    /// Writes a broadcast frame; closes the connection if its queue is full.
    pub(super) fn broadcast(&self, frame: &Bytes) {
        match self.sink.write(Class::Broadcast, std::slice::from_ref(frame)) {
            Outcome::Taken => {
                self.realtime.context.metrics.delivered.inc();
            }
            Outcome::Full => self.close(muster_protocol::wire::websocket::CloseCode::Overloaded, "too slow"),
            Outcome::Gone => {}
        }
    }
}
