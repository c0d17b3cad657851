//! A room is the set of a channel's subscribers on this node. Messages and presence changes are
//! encoded once for all of them.
//!
//! Members are added to presence only once somebody could see them there. In a cluster that is
//! immediately, because a subscriber on any node may ask for the member list. A single node can
//! list the members from its rooms, so it adds nobody until a member with the `presence` permission
//! joins. This saves one presence entry per subscriber on channels that only broadcast.

mod history_delivery;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::presence::Facts;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Message;
use muster_protocol::realtime::log::InOrder;
use muster_protocol::realtime::room::{self, News, entry};
use muster_protocol::wire::websocket::encoder::push_header;
use muster_protocol::wire::websocket::{Opcode, encoder};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::OnceCell;

use super::member::{Member, MissedPresence, State, WAITING_BYTES_MAX, total_bytes};
use super::replay::Replay;
use super::socket::PeerHandle;
use crate::context::Context;
use crate::egress::{Class, Outcome, Roster, Sink, batch};
use crate::presence::{Observer, Observing, Presence, PublicMeta};
use crate::pubsub::{Listener, Subscription};

/// The rooms of this node, and the services that they share. A room removes itself when it is
/// dropped.
pub(super) struct RoomRegistry {
    context: Arc<Context>,
    presence: Arc<Presence>,
    by_topic: Mutex<HashMap<SmolStr, Weak<Room>>>,
}

impl RoomRegistry {
    pub fn new(context: Arc<Context>, presence: Arc<Presence>) -> Self {
        Self {
            context,
            presence,
            by_topic: Mutex::default(),
        }
    }

    pub fn get(&self, topic: &str) -> Option<Arc<Room>> {
        self.by_topic.lock().get(topic).and_then(Weak::upgrade)
    }

    pub fn get_or_create(
        self: &Arc<Self>,
        topic: SmolStr,
        app: AppId,
        channel: &SmolStr,
    ) -> Arc<Room> {
        let mut rooms = self.by_topic.lock();
        if let Some(room) = rooms.get(&topic).and_then(Weak::upgrade) {
            return room;
        }

        let room = Room::new(topic.clone(), app, channel.clone(), self.clone());
        rooms.insert(topic, Arc::downgrade(&room));
        room
    }

    pub fn all(&self) -> impl Iterator<Item = Arc<Room>> + use<> {
        // The rooms are upgraded outside the lock, because dropping a room takes the same lock.
        let rooms: Vec<_> = self.by_topic.lock().values().cloned().collect();
        rooms.into_iter().filter_map(|room| room.upgrade())
    }

    fn remove_dropped(&self, topic: &SmolStr) {
        let mut rooms = self.by_topic.lock();
        // A new room for the same topic may already have replaced the dropped room.
        if rooms
            .get(topic)
            .is_some_and(|room| room.strong_count() == 0)
        {
            rooms.remove(topic);
        }
    }
}

pub(super) struct Room {
    pub(super) topic: SmolStr,
    pub(super) app: AppId,
    pub(super) channel: SmolStr,
    rooms: Arc<RoomRegistry>,
    inner: Mutex<Inner>,
    subscription: OnceCell<Subscription>,
    myself: Weak<Self>,
}

#[derive(Default)]
struct Inner {
    /// The peers in the channel, on all nodes. It is empty unless the room observes presence.
    peers: room::Room,
    /// The room starts to observe presence when the first member that receives presence joins, and
    /// never stops.
    observing: Option<Observing>,
    members: Roster<Member>,
    /// The number of members that have ever joined.
    entered: u32,
    /// Puts the messages of a channel with history in order.
    order: Option<Box<InOrder<Json>>>,
    /// Whether a task is reading missed messages from the store.
    is_filling: bool,
}

/// Passes messages and presence changes to a room without keeping the room alive.
struct TopicListener(Weak<Room>);

impl Listener for TopicListener {
    fn hear(&self, event: &str, payload: &Json) {
        self.hear_all(&[(Cow::Owned(event.to_owned()), payload.clone())]);
    }

    fn hear_all(&self, events: &[(Cow<'static, str>, Json)]) {
        if let Some(room) = self.0.upgrade() {
            room.handle_published(events);
        }
    }
}

impl Observer for TopicListener {
    fn observe(&self, changes: Vec<(SmolStr, Option<Json>)>) {
        if let Some(room) = self.0.upgrade() {
            room.notify_presence(changes);
        }
    }
}

impl Room {
    /// The room receives nothing until `open` is called.
    fn new(topic: SmolStr, app: AppId, channel: SmolStr, rooms: Arc<RoomRegistry>) -> Arc<Self> {
        Arc::new_cyclic(|myself| Self {
            topic,
            app,
            channel,
            rooms,
            inner: Mutex::default(),
            subscription: OnceCell::new(),
            myself: myself.clone(),
        })
    }

    /// Subscribes to the channel's messages from all nodes. Further calls do nothing.
    pub async fn open(&self) {
        let listen = async || {
            let listener = Arc::new(TopicListener(self.myself.clone()));
            let id = u64::from_be_bytes(self.rooms.context.environment.random());
            self.rooms
                .context
                .pubsub
                .listen(self.topic.clone(), id, listener)
                .await
        };
        self.subscription.get_or_init(listen).await;
    }

    pub fn member_count(&self) -> usize {
        self.inner.lock().members.len()
    }

    pub fn members_oldest_first(&self) -> Vec<Arc<dyn PeerHandle>> {
        let mut members: Vec<_> = self
            .inner
            .lock()
            .members
            .iter()
            .map(|member| (member.number, member.peer.clone()))
            .collect();
        members.sort_unstable_by_key(|(join_order, _)| *join_order);
        members.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Adds a member. The member is added to presence under the room's lock. Otherwise another peer
    /// could see the new member and publish a message that the new member would miss.
    fn admit(&self, state: &mut Inner, mut member: Member) {
        let track = |member: &mut Member| {
            let key = member.peer_id().clone();
            let entry = member.peer.socket().grant.entry();
            member.tracked = Some(Box::new(self.rooms.presence.track(
                self.topic.clone(),
                key,
                presence_meta(entry),
            )));
        };

        if member.sees_others && state.observing.is_none() {
            let mut untracked: Vec<_> = state
                .members
                .iter_mut()
                .filter(|member| member.tracked.is_none())
                .collect();
            // Presence uses the entry of a peer's oldest subscription, so the order matters.
            untracked.sort_unstable_by_key(|member| member.number);
            for member in untracked {
                track(member);
            }

            let observer = Arc::new(TopicListener(self.myself.clone()));
            state.observing = Some(self.rooms.presence.observe(self.topic.clone(), observer));
        }

        if state.observing.is_some() || !self.rooms.context.cluster.is_alone() {
            track(&mut member);
        }

        state.entered = state.entered.wrapping_add(1);
        member.number = state.entered;
        state.members.insert(member);
    }

    /// Sets whether a subscriber receives the senders' metadata.
    pub fn change(&self, id: u64, with_metadata: bool) {
        if let Some(member) = self.inner.lock().members.get_mut(id) {
            member.with_metadata = with_metadata;
        }
    }

    pub fn leave(&self, id: u64) {
        self.inner.lock().members.remove(id);
    }

    /// Removes a subscriber of a channel with history, and returns the last seq that it was sent.
    pub fn leave_at(&self, id: u64) -> Option<u64> {
        let mut state = self.inner.lock();
        let replayed = state.members.get_mut(id)?.replayed();
        state.members.remove(id);
        replayed.or_else(|| Some(state.order.as_ref()?.position()))
    }

    fn handle_published(&self, events: &[(Cow<'static, str>, Json)]) {
        let messages: Vec<_> = events
            .iter()
            .filter_map(|(_, payload)| Message::read(payload))
            .collect();
        let mut state = self.inner.lock();
        let Inner {
            members,
            order,
            is_filling,
            ..
        } = &mut *state;

        // Only stored messages have a seq. Others are delivered in the order of arrival.
        let Some(first) = messages.iter().find_map(|message| message.kept) else {
            return self.write_to_members(members, &messages);
        };

        let now_ms = self.rooms.context.environment.now().unix_ms();
        let order = order.get_or_insert_with(|| {
            let mut order = Box::new(InOrder::default());
            order.begin(first.seq - 1, now_ms);
            order
        });

        let mut deliverable = Vec::new();
        for (_, payload) in events {
            match Message::read(payload).and_then(|message| message.kept) {
                Some(stamp) => {
                    deliverable.extend(order.hear(stamp.seq, stamp.ts, payload.clone(), now_ms))
                }
                None => deliverable.push(payload.clone()),
            }
        }

        if order.gap().is_some() && !std::mem::replace(is_filling, true) {
            self.fill_gaps();
        }
        self.deliver(members, &deliverable);
    }

    /// Delivers messages that are already in order to the members.
    fn deliver(&self, members: &mut Roster<Member>, messages: &[Json]) {
        let messages: Vec<_> = messages.iter().filter_map(Message::read).collect();
        self.write_to_members(members, &messages);
    }

    fn write_to_members(&self, members: &mut Roster<Member>, messages: &[Message<'_>]) {
        if messages.is_empty() {
            return;
        }

        // The range is `None` if any of the messages is not stored, since `None` is the minimum.
        let seqs = || {
            messages
                .iter()
                .map(|message| message.kept.map(|stamp| stamp.seq))
        };
        let stored_range = match (seqs().min().flatten(), seqs().max().flatten()) {
            (Some(first), Some(last)) => Some(Replay {
                behind: first - 1,
                up_to: last,
            }),
            _ => None,
        };

        // Most members get identical frames, so they are encoded once without metadata and once
        // with it.
        let mut shared_frames: [Option<Bytes>; 2] = [None, None];
        let delivered = &self.rooms.context.metrics.delivered;
        let write = |member: &mut Member| {
            if member.shares() {
                return true;
            }

            // Publishers do not receive their own messages.
            let connection_id = member.by();
            let own_count = messages
                .iter()
                .filter(|message| message.by == connection_id)
                .count();
            let frames = if own_count == 0 && member.label().is_none() {
                let with_metadata = member.with_metadata;
                let encoded = &mut shared_frames[usize::from(with_metadata)];
                encoded
                    .get_or_insert_with(|| self.encode(messages, with_metadata, 0, &self.channel))
                    .clone()
            } else {
                self.encode_for(member, messages)
            };

            let outcome = if frames.is_empty() {
                Outcome::Taken
            } else {
                member.take(frames, stored_range)
            };
            match outcome {
                Outcome::Taken => {
                    delivered.inc_by((messages.len() - own_count) as u64);
                }
                Outcome::Full => self.replay(member.id),
                Outcome::Gone => return false,
            }

            true
        };
        batch::scope(|| members.retain_mut(write));
    }

    /// Offers a message to a group member. Returns whether it was accepted.
    pub fn offer(&self, id: u64, message: &Json) -> bool {
        let Some(message) = Message::read(message) else {
            return false;
        };

        let mut state = self.inner.lock();
        let Some(member) = state.members.get_mut(id) else {
            return false;
        };

        let frames = self.encode_for(member, &[message]);
        match &mut member.state {
            State::New(buffer) => {
                // If the buffer is full, another member gets the message.
                let fits = total_bytes(buffer) <= WAITING_BYTES_MAX;
                if fits {
                    buffer.push(frames);
                }
                fits
            }
            _ => member.sink.write(Class::Broadcast, &[frames]) == Outcome::Taken,
        }
    }

    /// Encodes messages for a subscriber, omitting the messages that the subscriber published.
    fn encode_for(&self, member: &Member, messages: &[Message<'_>]) -> Bytes {
        self.encode(
            messages,
            member.with_metadata,
            member.by(),
            member.label().unwrap_or(&self.channel),
        )
    }

    /// Encodes messages as frames, omitting the messages from `excluded_connection`. Pass 0 to omit
    /// nothing.
    fn encode(
        &self,
        messages: &[Message<'_>],
        with_metadata: bool,
        excluded_connection: u64,
        channel: &str,
    ) -> Bytes {
        let mut out = Vec::new();
        let mut text = Vec::new();
        for message in messages
            .iter()
            .filter(|message| excluded_connection == 0 || message.by != excluded_connection)
        {
            text.clear();
            message.write_frame(&mut text, channel, with_metadata);
            push_header(&mut out, Opcode::Text, text.len());
            out.extend_from_slice(&text);
        }

        out.into()
    }

    /// Sends presence changes to the members.
    fn notify_presence(&self, changes: Vec<(SmolStr, Option<Json>)>) {
        let mut blocked_members = Vec::new();
        {
            let mut state = self.inner.lock();
            let Inner { peers, members, .. } = &mut *state;
            let diff = peers.change(changes);
            if diff.is_empty() {
                return;
            }

            let changed_peer_ids = || {
                diff.joined
                    .iter()
                    .chain(&diff.left)
                    .map(|(peer, _)| peer.clone())
            };

            let frames_to = |peer: &str, channel: &str| -> Vec<Bytes> {
                diff.frames(channel, peer)
                    .iter()
                    .map(|frame| encoder::text(frame))
                    .collect()
            };

            let mut shared_frames = None;
            members.retain_mut(|member| {
                match &mut member.state {
                    _ if !member.sees_others => return true,
                    // The member's pending member list will include this change.
                    State::New(_) => return true,
                    State::Behind(missed) => {
                        missed.peer_ids.extend(changed_peer_ids());
                        return true;
                    }
                    State::Live => {}
                }

                let channel = member.label().unwrap_or(&self.channel);
                let needs_own_frames = member.label().is_some() || diff.are_of(member.peer_id());
                let own_frames;
                let frames = if needs_own_frames {
                    own_frames = frames_to(member.peer_id(), channel);
                    &own_frames
                } else {
                    &*shared_frames.get_or_insert_with(|| frames_to("", &self.channel))
                };

                match write_all(&member.sink, frames) {
                    Outcome::Taken => true,
                    Outcome::Gone => false,
                    Outcome::Full => {
                        let peer_ids = changed_peer_ids().collect();
                        member.state = State::Behind(Box::new(MissedPresence { peer_ids }));
                        blocked_members.push((member.id, member.sink.clone()));
                        true
                    }
                }
            });
        }

        for (id, sink) in blocked_members {
            self.when_drained(&sink, id, Self::catch_up);
        }
    }

    /// Calls `callback` once the subscriber's output has drained. This must not be called under the
    /// room's lock.
    fn when_drained(&self, sink: &Arc<Sink>, id: u64, callback: fn(&Self, u64)) {
        let room = self.myself.clone();
        let resume = move || {
            if let Some(room) = room.upgrade() {
                callback(&room, id);
            }
        };
        sink.when_drained(Box::new(resume));
    }

    /// Sends the current state of the peers that joined or left while the subscriber's output was
    /// full.
    fn catch_up(&self, id: u64) {
        let mut state = self.inner.lock();
        let Inner { peers, members, .. } = &mut *state;
        let Some(member) = members.get_mut(id) else {
            return;
        };
        let State::Behind(missed) = &member.state else {
            return;
        };

        let mut diff = News::default();
        for peer in &missed.peer_ids {
            match peers.get(peer) {
                Some(entry) => diff.joined.push((peer.clone(), entry.clone())),
                None => diff.left.push((peer.clone(), entry(peer, None))),
            }
        }

        let frames = diff.frames(member.label().unwrap_or(&self.channel), member.peer_id());
        let frames: Vec<Bytes> = frames.iter().map(|frame| encoder::text(frame)).collect();
        if write_all(&member.sink, &frames) == Outcome::Full {
            let sink = member.sink.clone();
            drop(state);
            return self.when_drained(&sink, id, Self::catch_up);
        }
        member.state = State::Live;
    }

    /// Sends a subscriber the member list, then its requested history, then the messages buffered
    /// meanwhile.
    pub fn send_backlog(&self, id: u64) {
        let mut state = self.inner.lock();
        let Inner { peers, members, .. } = &mut *state;
        let Some(member) = members.get_mut(id) else {
            return;
        };

        if member.sees_others {
            let mut parts =
                peers.snapshot(member.label().unwrap_or(&self.channel), member.peer_id());
            let mut header = Vec::with_capacity(encoder::HEADER_BYTES_MAX);
            push_header(
                &mut header,
                Opcode::Text,
                parts.iter().map(Bytes::len).sum(),
            );

            parts.insert(0, header.into());
            if member.sink.write(Class::Snapshot, &parts) == Outcome::Full {
                let sink = member.sink.clone();
                drop(state);
                return self.when_drained(&sink, id, Self::send_backlog);
            }
        }

        if let State::New(buffer) = &mut member.state {
            let buffer = std::mem::take(buffer);
            member.state = State::Live;
            member.take_all(buffer);
        }

        if member.missing().is_none() {
            return member.go_live();
        }

        drop(state);
        self.replay(id);
    }
}

/// Builds a presence entry. It has no facts to filter by, because every subscriber sees all peers.
pub(super) fn presence_meta(fields: Json) -> PublicMeta {
    static NO_FACTS: LazyLock<Arc<Facts>> = LazyLock::new(Arc::default);
    PublicMeta {
        fields,
        facts: NO_FACTS.clone(),
    }
}

/// Writes frames one after another, until the connection is full.
fn write_all(sink: &Arc<Sink>, frames: &[Bytes]) -> Outcome {
    for frame in frames {
        let outcome = sink.write(Class::Broadcast, std::slice::from_ref(frame));
        if outcome != Outcome::Taken {
            return outcome;
        }
    }
    Outcome::Taken
}

impl Drop for Room {
    fn drop(&mut self) {
        self.rooms.remove_dropped(&self.topic);
    }
}
