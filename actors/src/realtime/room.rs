//! A channel's subscribers on this node. Messages and presence changes are encoded once for all of
//! them.
//!
//! Members are tracked in presence once anybody could see them there. In a cluster that is at once:
//! a subscriber on any node may ask for the member list. A lone node knows from its rooms who is in
//! a channel, and tracks nobody until a member with the `presence` action enters. That spares the
//! audience of a broadcast the memory of an entry each.

use std::borrow::Cow;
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

use super::member::{Member, State, WAITING_BYTES_MAX};
use super::replay::Replay;
use super::rooms::Rooms;
use crate::egress::{Class, Outcome, Roster, Sink, batch};
use crate::presence::{Observer, Observing, PublicMeta};
use crate::pubsub::{Listener, Subscription};

pub(super) struct Room {
    pub(super) topic: SmolStr,
    pub(super) app: AppId,
    pub(super) channel: SmolStr,
    pub(super) rooms: Arc<Rooms>,
    pub(super) inner: Mutex<Inner>,
    subscription: OnceCell<Subscription>,
    pub(super) myself: Weak<Self>,
}

#[derive(Default)]
pub(super) struct Inner {
    /// The peers in the channel, on all nodes. Empty unless `observing`.
    peers: room::Room,
    /// From the first member that sees the others until the room ends.
    pub observing: Option<Observing>,
    pub members: Roster<Member>,
    /// How many have entered.
    pub entered: u32,
    /// Reorder buffer, on channels with history.
    pub order: Option<Box<InOrder<Json>>>,
    /// Whether a task is filling a gap from the store.
    pub is_filling: bool,
}

/// Subscribes for a room without keeping it alive.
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
    pub fn new(topic: SmolStr, app: AppId, channel: SmolStr, rooms: Arc<Rooms>) -> Arc<Self> {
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

    /// Subscribes to the channel's publications on all nodes. Idempotent.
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

    /// Adds a member. It is tracked under the room's lock, so that a message published on seeing
    /// the peer reaches it.
    pub(super) fn admit(&self, inner: &mut Inner, mut member: Member) {
        let track = |member: &mut Member| {
            let key = member.peer_id().clone();
            let entry = member.peer.grant.entry();
            member.tracked = Some(Box::new(self.rooms.presence.track(
                self.topic.clone(),
                key,
                shown(entry),
            )));
        };

        if member.sees_others && inner.observing.is_none() {
            let mut untracked: Vec<_> = inner
                .members
                .iter_mut()
                .filter(|member| member.tracked.is_none())
                .collect();
            // Presence shows a peer as its oldest subscription describes it.
            untracked.sort_unstable_by_key(|member| member.number);
            untracked.into_iter().for_each(track);
            let observer = Arc::new(TopicListener(self.myself.clone()));
            inner.observing = Some(self.rooms.presence.observe(self.topic.clone(), observer));
        }

        if inner.observing.is_some() || !self.rooms.context.cluster.is_alone() {
            track(&mut member);
        }

        inner.entered = inner.entered.wrapping_add(1);
        member.number = inner.entered;
        inner.members.insert(member);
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
        let mut inner = self.inner.lock();
        let replayed = inner.members.get_mut(id)?.replayed();
        inner.members.remove(id);
        replayed.or_else(|| Some(inner.order.as_ref()?.position()))
    }

    fn handle_published(&self, events: &[(Cow<'static, str>, Json)]) {
        let messages: Vec<_> = events
            .iter()
            .filter_map(|(_, payload)| Message::read(payload))
            .collect();
        let mut inner = self.inner.lock();
        let Inner {
            members,
            order,
            is_filling,
            ..
        } = &mut *inner;

        let Some(first) = messages.iter().find_map(|message| message.kept) else {
            return self.write_to_members(members, &messages);
        };

        let now_ms = self.rooms.context.environment.now().unix_ms();
        let order = order.get_or_insert_with(|| {
            let mut order = Box::new(InOrder::default());
            order.begin(first.seq - 1, now_ms);
            order
        });

        let mut next = Vec::new();
        for (_, payload) in events {
            match Message::read(payload).and_then(|message| message.kept) {
                Some(kept) => next.extend(order.hear(kept.seq, kept.ts, payload.clone(), now_ms)),
                None => next.push(payload.clone()),
            }
        }

        if order.gap().is_some() && !std::mem::replace(is_filling, true) {
            self.fill_gaps();
        }
        self.deliver(members, &next);
    }

    /// Delivers messages that are already in order to the members.
    pub(super) fn deliver(&self, members: &mut Roster<Member>, messages: &[Json]) {
        let messages: Vec<_> = messages.iter().filter_map(Message::read).collect();
        self.write_to_members(members, &messages);
    }

    fn write_to_members(&self, members: &mut Roster<Member>, messages: &[Message<'_>]) {
        if messages.is_empty() {
            return;
        }

        let seqs = || {
            messages
                .iter()
                .map(|message| message.kept.map(|kept| kept.seq))
        };
        let kept = seqs().min().flatten().zip(seqs().max().flatten());
        let kept = kept.map(|(first, last)| Replay {
            behind: first - 1,
            up_to: last,
        });

        let mut forms: [Option<Bytes>; 2] = [None, None];
        let delivered = &self.rooms.context.metrics.delivered;
        let write = |member: &mut Member| {
            if member.shares() {
                return true;
            }

            // Publishers do not receive their own messages.
            let by = member.by();
            let own = messages.iter().filter(|message| message.by == by).count();
            let frames = if own == 0 && member.label().is_none() {
                let with_metadata = member.with_metadata;
                let form = &mut forms[usize::from(with_metadata)];
                form.get_or_insert_with(|| self.encode(messages, with_metadata, 0, &self.channel))
                    .clone()
            } else {
                self.encode_for(member, messages)
            };

            let outcome = if frames.is_empty() {
                Outcome::Taken
            } else {
                member.take(frames, kept)
            };
            match outcome {
                Outcome::Taken => {
                    delivered.inc_by((messages.len() - own) as u64);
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

        let mut inner = self.inner.lock();
        let Some(member) = inner.members.get_mut(id) else {
            return false;
        };

        let frames = self.encode_for(member, &[message]);
        match &mut member.state {
            State::New(waiting) => {
                // If the buffer is full, another member gets the message.
                let fits = waiting.iter().map(Bytes::len).sum::<usize>() <= WAITING_BYTES_MAX;
                if fits {
                    waiting.push(frames);
                }
                fits
            }
            _ => member.sink.write(Class::Broadcast, &[frames]) == Outcome::Taken,
        }
    }

    /// Encodes messages for a subscriber, omitting its own.
    pub(super) fn encode_for(&self, member: &Member, messages: &[Message<'_>]) -> Bytes {
        self.encode(
            messages,
            member.with_metadata,
            member.by(),
            member.label().unwrap_or(&self.channel),
        )
    }

    /// Encodes messages as frames, omitting those from connection `but_by` (0 omits none).
    fn encode(
        &self,
        messages: &[Message<'_>],
        with_metadata: bool,
        but_by: u64,
        channel: &str,
    ) -> Bytes {
        let mut out = Vec::new();
        let mut text = Vec::new();
        for message in messages
            .iter()
            .filter(|message| but_by == 0 || message.by != but_by)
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
        let mut full = Vec::new();
        {
            let mut inner = self.inner.lock();
            let Inner { peers, members, .. } = &mut *inner;
            let news = peers.change(changes);
            if news.is_empty() {
                return;
            }

            let names = || {
                news.joined
                    .iter()
                    .chain(&news.left)
                    .map(|(peer, _)| peer.clone())
            };

            let frames_to = |peer: &str, channel: &str| -> Vec<Bytes> {
                news.frames(channel, peer)
                    .iter()
                    .map(|frame| encoder::text(frame))
                    .collect()
            };

            let mut common = None;
            members.retain_mut(|member| {
                match &mut member.state {
                    _ if !member.sees_others => return true,
                    // The member's pending member list will include this change.
                    State::New(_) => return true,
                    State::Behind(changed) => {
                        changed.extend(names());
                        return true;
                    }
                    State::Live => {}
                }

                let channel = member.label().unwrap_or(&self.channel);
                let is_alone = member.label().is_some() || news.are_of(member.peer_id());
                let own = is_alone.then(|| frames_to(member.peer_id(), channel));
                let frames = own
                    .as_ref()
                    .unwrap_or_else(|| common.get_or_insert_with(|| frames_to("", &self.channel)));
                match write_all(&member.sink, frames) {
                    Outcome::Taken => true,
                    Outcome::Gone => false,
                    Outcome::Full => {
                        member.state = State::Behind(names().collect());
                        full.push((member.id, member.sink.clone()));
                        true
                    }
                }
            });
        }
        full.into_iter()
            .for_each(|(id, sink)| self.when_drained(&sink, id, Self::catch_up));
    }

    /// Calls `then` once the subscriber's sink has drained. Must not be called under the room's
    /// lock.
    fn when_drained(&self, sink: &Arc<Sink>, id: u64, then: fn(&Self, u64)) {
        let room = self.myself.clone();
        let resume = move || {
            if let Some(room) = room.upgrade() {
                then(&room, id);
            }
        };
        sink.when_drained(Box::new(resume));
    }

    /// Sends the current state of the peers that joined or left while the subscriber's sink was
    /// full.
    fn catch_up(&self, id: u64) {
        let mut inner = self.inner.lock();
        let Inner { peers, members, .. } = &mut *inner;
        let Some(member) = members.get_mut(id) else {
            return;
        };
        let State::Behind(changed) = &member.state else {
            return;
        };

        let mut news = News::default();
        for peer in changed {
            match peers.get(peer) {
                Some(entry) => news.joined.push((peer.clone(), entry.clone())),
                None => news.left.push((peer.clone(), entry(peer, None))),
            }
        }

        let frames = news.frames(member.label().unwrap_or(&self.channel), member.peer_id());
        let frames: Vec<Bytes> = frames.iter().map(|frame| encoder::text(frame)).collect();
        if write_all(&member.sink, &frames) == Outcome::Full {
            let sink = member.sink.clone();
            drop(inner);
            return self.when_drained(&sink, id, Self::catch_up);
        }
        member.state = State::Live;
    }

    /// Sends a subscriber the member list, then its requested history, then the messages buffered
    /// meanwhile.
    pub fn send_backlog(&self, id: u64) {
        let mut inner = self.inner.lock();
        let Inner { peers, members, .. } = &mut *inner;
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
                drop(inner);
                return self.when_drained(&sink, id, Self::send_backlog);
            }
        }

        if let State::New(waiting) = &mut member.state {
            let waiting = std::mem::take(waiting);
            member.state = State::Live;
            member.take_all(waiting);
        }

        if member.missing().is_none() {
            return member.go_live();
        }

        drop(inner);
        self.replay(id);
    }
}

/// A presence entry without facts: no view filters peers.
pub(super) fn shown(fields: Json) -> PublicMeta {
    static NO_FACTS: LazyLock<Arc<Facts>> = LazyLock::new(Arc::default);
    PublicMeta {
        fields,
        facts: NO_FACTS.clone(),
    }
}

/// Writes frames one after another, until the connection is full.
fn write_all(sink: &Arc<Sink>, frames: &[Bytes]) -> Outcome {
    let mut outcomes = frames
        .iter()
        .map(|frame| sink.write(Class::Broadcast, std::slice::from_ref(frame)));
    outcomes
        .find(|outcome| *outcome != Outcome::Taken)
        .unwrap_or(Outcome::Taken)
}

impl Drop for Room {
    fn drop(&mut self) {
        self.rooms.forget(&self.topic);
    }
}
