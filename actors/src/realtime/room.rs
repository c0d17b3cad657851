//! A room is the set of a channel's subscribers on this node. Messages and presence changes are
//! encoded once for all of them.
//!
//! A member gets a presence entry only when another peer might read that entry. In a cluster, every
//! member gets an entry immediately, because a subscriber on any node may ask for the member list.
//! A single node can list the members from its rooms, so it creates no entries until a member with
//! the `presence` permission joins. This saves one presence entry per subscriber on channels that
//! only broadcast.

mod history_delivery;

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::{Arc, LazyLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::presence::PresenceAttributes;
use muster_protocol::base::delivery_cursor::SeqRange;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::MessageEnvelope;
use muster_protocol::realtime::log::ReorderBuffer;
use muster_protocol::realtime::room::{self, ChannelPresenceDiff, entry};
use muster_protocol::wire::websocket::encoder::push_header;
use muster_protocol::wire::websocket::{Opcode, encoder};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::OnceCell;

use super::member::{BUFFERED_BYTES_MAX, MemberState, MissedPresence, RoomMember, total_bytes};
use super::socket::PeerHandle;
use crate::context::Context;
use crate::egress::{Sink, SubscriberSet, WriteClass, WriteOutcome, batch};
use crate::presence::{ObserverGuard, Presence, PresenceObserver, PublicMeta};
use crate::pubsub::{Subscription, TopicListener};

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
        // Upgrade the weak references only after the lock is released. An upgraded reference may
        // turn out to be the last one to its room. Dropping it then takes the same lock, which
        // would deadlock.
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
    registry: Arc<RoomRegistry>,
    state: Mutex<RoomState>,
    subscription: OnceCell<Subscription>,
    myself: Weak<Self>,
}

#[derive(Default)]
struct RoomState {
    /// The peers in the channel, on all nodes. It is empty unless the room observes presence.
    peers: room::ChannelPresence,
    /// The room's subscription to presence changes. It starts when the first member that wants
    /// presence joins, and lasts as long as the room.
    observing: Option<ObserverGuard>,
    members: SubscriberSet<RoomMember>,
    /// The number of members that have ever joined.
    join_count: u32,
    /// Puts the messages of a channel with history in order.
    reorder_buffer: Option<Box<ReorderBuffer<Json>>>,
    /// Whether a task is reading missed messages from the store.
    is_filling_gap: bool,
}

/// Passes messages and presence changes to a room without keeping the room alive.
struct RoomListener(Weak<Room>);

impl TopicListener for RoomListener {
    fn on_event(&self, event: &str, payload: &Json) {
        self.on_events(&[(Cow::Owned(event.to_owned()), payload.clone())]);
    }

    fn on_events(&self, events: &[(Cow<'static, str>, Json)]) {
        if let Some(room) = self.0.upgrade() {
            room.handle_published(events);
        }
    }
}

impl PresenceObserver for RoomListener {
    fn observe(&self, changes: Vec<(SmolStr, Option<Json>)>) {
        if let Some(room) = self.0.upgrade() {
            room.notify_presence(changes);
        }
    }
}

impl Room {
    /// The room receives nothing until `open` is called.
    fn new(topic: SmolStr, app: AppId, channel: SmolStr, registry: Arc<RoomRegistry>) -> Arc<Self> {
        Arc::new_cyclic(|myself| Self {
            topic,
            app,
            channel,
            registry,
            state: Mutex::default(),
            subscription: OnceCell::new(),
            myself: myself.clone(),
        })
    }

    /// Subscribes to the channel's messages from all nodes. Further calls do nothing.
    pub async fn open(&self) {
        let listen = async || {
            let listener = Arc::new(RoomListener(self.myself.clone()));
            let id = u64::from_be_bytes(self.registry.context.environment.random());
            self.registry
                .context
                .pubsub
                .listen(self.topic.clone(), id, listener)
                .await
        };
        self.subscription.get_or_init(listen).await;
    }

    pub fn member_count(&self) -> usize {
        self.state.lock().members.len()
    }

    pub fn members_oldest_first(&self) -> Vec<Arc<dyn PeerHandle>> {
        let mut members: Vec<_> = self
            .state
            .lock()
            .members
            .iter()
            .map(|member| (member.join_order, member.peer.clone()))
            .collect();
        members.sort_unstable_by_key(|(join_order, _)| *join_order);
        members.into_iter().map(|(_, peer)| peer).collect()
    }

    /// Adds a member to the room and, if needed, to presence. Both happen under the room's lock.
    /// Otherwise, another peer could see the member in presence, and publish a message before the
    /// member is in the room to receive it.
    fn add_member(&self, state: &mut RoomState, mut member: RoomMember) {
        let track = |member: &mut RoomMember| {
            let key = member.peer_id().clone();
            let entry = member.peer.socket().grant.presence_entry();
            member.presence_entry = Some(Box::new(self.registry.presence.track(
                self.topic.clone(),
                key,
                presence_meta(entry),
            )));
        };

        if member.receives_presence && state.observing.is_none() {
            let mut untracked: Vec<_> = state
                .members
                .iter_mut()
                .filter(|member| member.presence_entry.is_none())
                .collect();
            // Add the members to presence in the order in which they joined. If a peer has several
            // subscriptions, presence shows the one that was added last.
            untracked.sort_unstable_by_key(|member| member.join_order);
            for member in untracked {
                track(member);
            }

            let observer = Arc::new(RoomListener(self.myself.clone()));
            state.observing = Some(self.registry.presence.observe(self.topic.clone(), observer));
        }

        if state.observing.is_some() || !self.registry.context.cluster.is_alone() {
            track(&mut member);
        }

        state.join_count = state.join_count.wrapping_add(1);
        member.join_order = state.join_count;
        state.members.insert(member);
    }

    /// Sets whether a subscriber receives the senders' metadata.
    pub fn set_with_metadata(&self, id: u64, with_metadata: bool) {
        if let Some(member) = self.state.lock().members.get_mut(id) {
            member.with_metadata = with_metadata;
        }
    }

    pub fn leave(&self, id: u64) {
        self.state.lock().members.remove(id);
    }

    fn handle_published(&self, events: &[(Cow<'static, str>, Json)]) {
        let messages: Vec<_> = events
            .iter()
            .filter_map(|(_, payload)| MessageEnvelope::parse(payload))
            .collect();
        let mut state = self.state.lock();
        let RoomState {
            members,
            reorder_buffer: order,
            is_filling_gap: is_filling,
            ..
        } = &mut *state;

        // Only stored messages have a seq. Others are delivered in the order of arrival.
        let Some(first) = messages.iter().find_map(|message| message.stamp) else {
            return self.write_to_members(members, &messages);
        };

        let now_ms = self.registry.context.environment.now().unix_ms();
        let order = order.get_or_insert_with(|| {
            let mut order = Box::new(ReorderBuffer::default());
            order.start_after(first.seq - 1, now_ms);
            order
        });

        let mut deliverable = Vec::new();
        for (_, payload) in events {
            match MessageEnvelope::parse(payload).and_then(|message| message.stamp) {
                Some(stamp) => {
                    deliverable.extend(order.receive(stamp.seq, stamp.ts, payload.clone(), now_ms))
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
    fn deliver(&self, members: &mut SubscriberSet<RoomMember>, messages: &[Json]) {
        let messages: Vec<_> = messages.iter().filter_map(MessageEnvelope::parse).collect();
        self.write_to_members(members, &messages);
    }

    fn write_to_members(
        &self,
        members: &mut SubscriberSet<RoomMember>,
        messages: &[MessageEnvelope<'_>],
    ) {
        if messages.is_empty() {
            return;
        }

        // `stored_range` must be `None` if any message has no sequence number. `min` achieves that,
        // because `None` sorts before every `Some`.
        let seqs = || {
            messages
                .iter()
                .map(|message| message.stamp.map(|stamp| stamp.seq))
        };
        let stored_range = match (seqs().min().flatten(), seqs().max().flatten()) {
            (Some(first), Some(last)) => Some(SeqRange {
                after: first - 1,
                up_to: last,
            }),
            _ => None,
        };

        // Most members get identical frames, so they share two encodings: one without metadata, and
        // one with it.
        let mut shared_frames: [Option<Bytes>; 2] = [None, None];
        let delivered = &self.registry.context.metrics.delivered;
        let write = |member: &mut RoomMember| {
            if member.is_in_group() {
                return true;
            }

            // Publishers do not receive their own messages.
            let connection_id = member.connection_id();
            let own_count = messages
                .iter()
                .filter(|message| message.connection_id == connection_id)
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
                WriteOutcome::Accepted
            } else {
                member.deliver(frames, stored_range)
            };
            match outcome {
                WriteOutcome::Accepted => {
                    delivered.inc_by((messages.len() - own_count) as u64);
                }
                WriteOutcome::Full => self.replay(member.id),
                WriteOutcome::Closed => return false,
            }

            true
        };
        batch::scope(|| members.retain_mut(write));
    }

    /// Offers a message to a group member. Returns whether it was accepted.
    pub fn offer_to_group_member(&self, id: u64, message: &Json) -> bool {
        let Some(message) = MessageEnvelope::parse(message) else {
            return false;
        };

        let mut state = self.state.lock();
        let Some(member) = state.members.get_mut(id) else {
            return false;
        };

        let frames = self.encode_for(member, &[message]);
        match &mut member.state {
            MemberState::AwaitingMemberList(buffer) => {
                // If the buffer is full, another member gets the message.
                let fits = total_bytes(buffer) <= BUFFERED_BYTES_MAX;
                if fits {
                    buffer.push(frames);
                }
                fits
            }
            _ => member.sink.write(WriteClass::Broadcast, &[frames]) == WriteOutcome::Accepted,
        }
    }

    /// Encodes messages for a subscriber, omitting the messages that the subscriber published.
    fn encode_for(&self, member: &RoomMember, messages: &[MessageEnvelope<'_>]) -> Bytes {
        self.encode(
            messages,
            member.with_metadata,
            member.connection_id(),
            member.label().unwrap_or(&self.channel),
        )
    }

    /// Encodes messages as frames, omitting the messages from `excluded_connection`. Pass 0 to omit
    /// nothing.
    fn encode(
        &self,
        messages: &[MessageEnvelope<'_>],
        with_metadata: bool,
        excluded_connection: u64,
        channel: &str,
    ) -> Bytes {
        let mut out = Vec::new();
        let mut text = Vec::new();
        for message in messages.iter().filter(|message| {
            excluded_connection == 0 || message.connection_id != excluded_connection
        }) {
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
            let mut state = self.state.lock();
            let RoomState { peers, members, .. } = &mut *state;
            let diff = peers.apply_changes(changes);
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
                    // Returning `true` keeps the member in the room.
                    _ if !member.receives_presence => return true,
                    // The member's pending member list will include this change.
                    MemberState::AwaitingMemberList(_) => return true,
                    MemberState::Behind(missed) => {
                        missed.peer_ids.extend(changed_peer_ids());
                        return true;
                    }
                    MemberState::Live => {}
                }

                let channel = member.label().unwrap_or(&self.channel);
                let needs_own_frames = member.label().is_some() || diff.mentions(member.peer_id());
                let own_frames;
                let frames = if needs_own_frames {
                    own_frames = frames_to(member.peer_id(), channel);
                    &own_frames
                } else {
                    &*shared_frames.get_or_insert_with(|| frames_to("", &self.channel))
                };

                match write_all(&member.sink, frames) {
                    WriteOutcome::Accepted => true,
                    WriteOutcome::Closed => false,
                    WriteOutcome::Full => {
                        let peer_ids = changed_peer_ids().collect();
                        member.state = MemberState::Behind(Box::new(MissedPresence { peer_ids }));
                        blocked_members.push((member.id, member.sink.clone()));
                        true
                    }
                }
            });
        }

        for (id, sink) in blocked_members {
            self.when_drained(&sink, id, Self::send_missed_presence);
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

    /// A subscriber misses presence changes while its outgoing queue is full. This sends it the
    /// current state of each peer that joined or left during that time.
    fn send_missed_presence(&self, id: u64) {
        let mut state = self.state.lock();
        let RoomState { peers, members, .. } = &mut *state;
        let Some(member) = members.get_mut(id) else {
            return;
        };
        let MemberState::Behind(missed) = &member.state else {
            return;
        };

        let mut diff = ChannelPresenceDiff::default();
        for peer in &missed.peer_ids {
            match peers.get(peer) {
                Some(entry) => diff.joined.push((peer.clone(), entry.clone())),
                None => diff.left.push((peer.clone(), entry(peer, None))),
            }
        }

        let frames = diff.frames(member.label().unwrap_or(&self.channel), member.peer_id());
        let frames: Vec<Bytes> = frames.iter().map(|frame| encoder::text(frame)).collect();
        if write_all(&member.sink, &frames) == WriteOutcome::Full {
            let sink = member.sink.clone();
            drop(state);
            return self.when_drained(&sink, id, Self::send_missed_presence);
        }
        member.state = MemberState::Live;
    }

    /// Sends a new subscriber the member list, then the history that it requested, and then the
    /// live messages that were buffered in the meantime.
    pub fn send_backlog(&self, id: u64) {
        let mut state = self.state.lock();
        let RoomState { peers, members, .. } = &mut *state;
        let Some(member) = members.get_mut(id) else {
            return;
        };

        if member.receives_presence {
            let mut parts =
                peers.snapshot(member.label().unwrap_or(&self.channel), member.peer_id());
            let mut header = Vec::with_capacity(encoder::HEADER_BYTES_MAX);
            push_header(
                &mut header,
                Opcode::Text,
                parts.iter().map(Bytes::len).sum(),
            );

            parts.insert(0, header.into());
            if member.sink.write(WriteClass::Snapshot, &parts) == WriteOutcome::Full {
                let sink = member.sink.clone();
                drop(state);
                return self.when_drained(&sink, id, Self::send_backlog);
            }
        }

        if let MemberState::AwaitingMemberList(buffer) = &mut member.state {
            let buffer = std::mem::take(buffer);
            member.state = MemberState::Live;
            member.deliver_all(buffer);
        }

        if member.next_replay_range().is_none() {
            return member.go_live();
        }

        drop(state);
        self.replay(id);
    }
}

/// Builds a presence entry. Its filter attributes (`facts`) are empty, because every subscriber
/// sees all peers.
pub(super) fn presence_meta(fields: Json) -> PublicMeta {
    static NO_FACTS: LazyLock<Arc<PresenceAttributes>> = LazyLock::new(Arc::default);
    PublicMeta {
        fields,
        facts: NO_FACTS.clone(),
    }
}

/// Writes frames one after another, until the connection is full.
fn write_all(sink: &Arc<Sink>, frames: &[Bytes]) -> WriteOutcome {
    for frame in frames {
        let outcome = sink.write(WriteClass::Broadcast, std::slice::from_ref(frame));
        if outcome != WriteOutcome::Accepted {
            return outcome;
        }
    }
    WriteOutcome::Accepted
}

impl Drop for Room {
    fn drop(&mut self) {
        self.registry.remove_dropped(&self.topic);
    }
}
