//! A channel's subscribers on this node. Messages and presence changes are encoded once for all of them.

use std::borrow::Cow;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use muster_protocol::admin::live::ChannelRow;
use muster_protocol::base::ids::AppId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::frame::Said;
use muster_protocol::realtime::log::InOrder;
use muster_protocol::realtime::room::{self, News, entry};
use muster_protocol::wire::websocket::encoder::push_header;
use muster_protocol::wire::websocket::{Opcode, encoder};
use parking_lot::Mutex;
use smol_str::SmolStr;
use tokio::sync::OnceCell;

use super::Realtime;
use super::member::{Member, State, WAITING_BYTES_MAX};
use super::replay::Replay;
use crate::egress::{Class, Outcome, Roster, Sink, batch};
use crate::presence::{Observer, Observing};
use crate::pubsub::{Listener, Subscription};

pub(super) struct Room {
    topic: SmolStr,
    pub(super) app: AppId,
    pub(super) channel: SmolStr,
    pub(super) realtime: Weak<Realtime>,
    pub(super) inner: Mutex<Inner>,
    heard: OnceCell<Subscription>,
    pub(super) myself: Weak<Self>,
}

#[derive(Default)]
pub(super) struct Inner {
    /// Who is in the channel, on all nodes. Empty unless `observing`.
    peers: room::Room,
    /// From the first member that sees the others until the room ends.
    pub observing: Option<Observing>,
    pub members: Roster<Member>,
    /// How many have entered.
    pub entered: u32,
    /// Reorder buffer, on channels with history.
    pub order: Option<Box<InOrder<Json>>>,
    /// Whether a task is filling a gap from the store.
    pub is_looking: bool,
}

/// Subscribes for a room without keeping it alive.
pub(super) struct TopicListener(pub Weak<Room>);

impl Listener for TopicListener {
    fn hear(&self, event: &str, payload: &Json) {
        self.hear_all(&[(Cow::Owned(event.to_owned()), payload.clone())]);
    }

    fn hear_all(&self, events: &[(Cow<'static, str>, Json)]) {
        if let Some(room) = self.0.upgrade() {
            room.deliver(events);
        }
    }
}

impl Observer for TopicListener {
    fn observe(&self, changes: Vec<(SmolStr, Option<Json>)>) {
        if let Some(room) = self.0.upgrade() {
            room.tell(changes);
        }
    }
}

impl Room {
    /// The room receives nothing until `open` is called.
    pub fn new(topic: SmolStr, app: AppId, channel: SmolStr, realtime: Weak<Realtime>) -> Arc<Self> {
        Arc::new_cyclic(|myself| Self {
            topic,
            app,
            channel,
            realtime,
            inner: Mutex::default(),
            heard: OnceCell::new(),
            myself: myself.clone(),
        })
    }

    pub fn topic(&self) -> &SmolStr {
        &self.topic
    }

    /// Subscribes to the channel's publications on all nodes. Idempotent.
    pub async fn open(&self, realtime: &Arc<Realtime>) {
        let hear = async || {
            let ears = Arc::new(TopicListener(self.myself.clone()));
            let id = u64::from_be_bytes(realtime.context.environment.random());
            realtime.context.pubsub.listen(self.topic.clone(), id, ears).await
        };
        self.heard.get_or_init(hear).await;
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

    fn deliver(&self, events: &[(Cow<'static, str>, Json)]) {
        let Some(realtime) = self.realtime.upgrade() else { return };
        let said: Vec<Said<'_>> = events.iter().filter_map(|(_, payload)| Said::read(payload)).collect();
        let mut inner = self.inner.lock();
        let Inner { members, order, is_looking, .. } = &mut *inner;
        let Some(first) = said.iter().find_map(|said| said.kept) else {
            return self.give_all(&realtime, members, &said);
        };
        let now_ms = realtime.context.environment.now().unix_ms();
        let order = order.get_or_insert_with(|| {
            let mut order = Box::new(InOrder::default());
            order.begin(first.seq - 1, now_ms);
            order
        });
        let mut next = Vec::new();
        for (_, payload) in events {
            match Said::read(payload).and_then(|said| said.kept) {
                Some(kept) => next.extend(order.hear(kept.seq, kept.ts, payload.clone(), now_ms)),
                None => next.push(payload.clone()),
            }
        }
        if order.gap().is_some() && !std::mem::replace(is_looking, true) {
            self.look_for_missing(&realtime);
        }
        self.hand_out(&realtime, members, &next);
    }

    /// Delivers messages that are already in order to the members.
    pub(super) fn hand_out(&self, realtime: &Realtime, members: &mut Roster<Member>, messages: &[Json]) {
        let said: Vec<Said<'_>> = messages.iter().filter_map(Said::read).collect();
        self.give_all(realtime, members, &said);
    }

    fn give_all(&self, realtime: &Realtime, members: &mut Roster<Member>, said: &[Said<'_>]) {
        if said.is_empty() {
            return;
        }
        let seqs = || said.iter().map(|said| said.kept.map(|kept| kept.seq));
        let kept = seqs().min().flatten().zip(seqs().max().flatten());
        let kept = kept.map(|(first, last)| Replay { behind: first - 1, up_to: last });
        let mut forms: [Option<Bytes>; 2] = [None, None];
        let give = |member: &mut Member| {
            if member.shares() {
                return true;
            }
            // Publishers do not receive their own messages.
            let by = member.by();
            let own = said.iter().filter(|said| said.by == by).count();
            let frames = if own == 0 && member.label().is_none() {
                let with_metadata = member.with_metadata;
                let form = &mut forms[usize::from(with_metadata)];
                form.get_or_insert_with(|| self.messages(said, with_metadata, 0, &self.channel)).clone()
            } else {
                self.messages_to(member, said)
            };
            let outcome = if frames.is_empty() { Outcome::Taken } else { member.take(frames, kept) };
            match outcome {
                Outcome::Taken => drop(realtime.context.metrics.delivered.inc_by((said.len() - own) as u64)),
                Outcome::Full => self.replay(member.id),
                Outcome::Gone => return false,
            }
            true
        };
        batch::scope(|| members.retain_mut(give));
    }

    /// Offers a message to a group member. Returns whether it was accepted.
    pub fn give(&self, id: u64, message: &Json) -> bool {
        let Some(said) = Said::read(message) else { return false };
        let mut inner = self.inner.lock();
        let Some(member) = inner.members.get_mut(id) else { return false };
        let frames = self.messages_to(member, &[said]);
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
    pub(super) fn messages_to(&self, member: &Member, said: &[Said<'_>]) -> Bytes {
        self.messages(said, member.with_metadata, member.by(), member.label().unwrap_or(&self.channel))
    }

    /// Encodes messages as frames, omitting those from connection `but_by` (0 omits none).
    fn messages(&self, said: &[Said<'_>], with_metadata: bool, but_by: u64, channel: &str) -> Bytes {
        let (mut out, mut text) = (Vec::new(), Vec::new());
        for said in said.iter().filter(|said| but_by == 0 || said.by != but_by) {
            text.clear();
            said.message(&mut text, channel, with_metadata);
            push_header(&mut out, Opcode::Text, text.len());
            out.extend_from_slice(&text);
        }
        out.into()
    }

    /// Sends presence changes to the members.
    fn tell(&self, changes: Vec<(SmolStr, Option<Json>)>) {
        let mut full = Vec::new();
        {
            let mut inner = self.inner.lock();
            let Inner { peers, members, .. } = &mut *inner;
            let news = peers.change(changes);
            if news.is_empty() {
                return;
            }
            let names = || news.joined.iter().chain(&news.left).map(|(peer, _)| peer.clone());
            let frames_to = |peer: &str, channel: &str| -> Vec<Bytes> {
                news.frames(channel, peer).iter().map(|frame| encoder::text(frame)).collect()
            };
            let mut common = None;
            members.retain_mut(|member| {
                match &mut member.state {
                    _ if !member.sees_others => return true,
                    // Its pending member list will include this change.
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
        full.into_iter().for_each(|(id, sink)| self.when_drained(&sink, id, Self::catch_up));
    }

    /// Calls `then` once the subscriber's sink has drained. Must not be called under the room's lock.
    fn when_drained(&self, sink: &Arc<Sink>, id: u64, then: fn(&Self, u64)) {
        let room = self.myself.clone();
        let go_on = move || {
            if let Some(room) = room.upgrade() {
                then(&room, id);
            }
        };
        sink.when_drained(Box::new(go_on));
    }

    /// Sends the current state of the peers that joined or left while the subscriber's sink was full.
    fn catch_up(&self, id: u64) {
        let mut full = None;
        {
            let mut inner = self.inner.lock();
            let Inner { peers, members, .. } = &mut *inner;
            let Some(member) = members.get_mut(id) else { return };
            let State::Behind(changed) = &member.state else { return };
            let mut news = News::default();
            for peer in changed {
                match peers.get(peer) {
                    Some(entry) => news.joined.push((peer.clone(), entry.clone())),
                    None => news.left.push((peer.clone(), entry(peer, None))),
                }
            }
            let frames = news.frames(member.label().unwrap_or(&self.channel), member.peer_id());
            let frames: Vec<Bytes> = frames.iter().map(|frame| encoder::text(frame)).collect();
            match write_all(&member.sink, &frames) {
                Outcome::Full => full = Some(member.sink.clone()),
                Outcome::Taken | Outcome::Gone => member.state = State::Live,
            }
        }
        if let Some(sink) = full {
            self.when_drained(&sink, id, Self::catch_up);
        }
    }

    /// Sends a subscriber the member list, then its requested history, then the messages buffered meanwhile.
    pub fn tell_all(&self, id: u64) {
        let (mut full, mut has_missing) = (None, false);
        {
            let mut inner = self.inner.lock();
            let Inner { peers, members, .. } = &mut *inner;
            let Some(member) = members.get_mut(id) else { return };
            let outcome = if member.sees_others {
                let mut parts = peers.snapshot(member.label().unwrap_or(&self.channel), member.peer_id());
                let mut header = Vec::with_capacity(encoder::HEADER_BYTES_MAX);
                push_header(&mut header, Opcode::Text, parts.iter().map(Bytes::len).sum());
                parts.insert(0, header.into());
                member.sink.write(Class::Snapshot, &parts)
            } else {
                Outcome::Taken
            };
            if outcome == Outcome::Full {
                full = Some(member.sink.clone());
            } else {
                if let State::New(waiting) = &mut member.state {
                    let waiting = std::mem::take(waiting);
                    member.state = State::Live;
                    member.take_all(waiting);
                }
                has_missing = member.missing().is_some();
                if !has_missing {
                    member.go_live();
                }
            }
        }
        if has_missing {
            self.replay(id);
        }
        if let Some(sink) = full {
            self.when_drained(&sink, id, Self::tell_all);
        }
    }
}

/// Writes frames one after another, until the connection is full.
fn write_all(sink: &Arc<Sink>, frames: &[Bytes]) -> Outcome {
    let mut outcomes = frames.iter().map(|frame| sink.write(Class::Broadcast, std::slice::from_ref(frame)));
    outcomes.find(|outcome| *outcome != Outcome::Taken).unwrap_or(Outcome::Taken)
}

impl Drop for Room {
    fn drop(&mut self) {
        if let Some(realtime) = self.realtime.upgrade() {
            realtime.forget(&self.topic);
        }
    }
}

impl Realtime {
    /// The channels that have subscribers on this node.
    pub(crate) fn channels_here(&self, wanted: impl Fn(AppId) -> bool) -> Vec<ChannelRow> {
        // Upgraded outside the lock, because dropping a room takes it.
        let rooms: Vec<Weak<Room>> = self.rooms.lock().values().cloned().collect();
        let rows = rooms.iter().filter_map(Weak::upgrade).filter(|room| wanted(room.app)).map(|room| {
            let subscribers = room.inner.lock().members.len();
            ChannelRow { app_id: room.app, name: room.channel.to_string(), subscribers }
        });
        rows.filter(|row| row.subscribers > 0).collect()
    }
}
