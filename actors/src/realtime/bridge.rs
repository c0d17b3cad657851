//! Connects the peers of agent-bound apps to the rest of the node.
//!
//! Such a peer uses Phoenix connections within the node. The usual rules, rates and bounds
//! therefore apply, and there is no second path to streams or presence; the price is the memory of
//! two connections per peer. [`muster_protocol::realtime::bridge`] maps names and events between
//! the two sides.

use std::collections::HashMap;
use std::sync::OnceLock;

use bytes::Bytes;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::AgentId;
use muster_protocol::base::json::Json;
use muster_protocol::realtime::bridge::{self, Online, Reply, ServerMessage};
use muster_protocol::realtime::frame;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::room::Room;
use muster_protocol::wire::phoenix::event as phoenix;
use muster_protocol::wire::topic::{Mount, agent_topic, event, messages_topic};
use muster_protocol::wire::websocket::{CloseCode, encoder};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::peer::Peer;
use super::replay::ChannelPosition;
use super::usage::Reservation;
use crate::connections::handler::SocketHandler;
use crate::phoenix::socket::in_process::{InnerSocket, Listener, WhenRead};
use crate::ports::store::SubscriptionKey;
use crate::runtime::span;

/// Backlog limit for a peer. Beyond it, frames queue in the in-process socket, whose slow-consumer
/// rules apply.
const WAITING_BYTES_MAX: usize = 256 * 1024;

/// A peer's in-process sockets.
pub(super) struct Bridge {
    /// The sockets' identity: an agent, or the app's owner.
    principal: Principal,
    sockets: [OnceLock<InnerSocket>; 2],
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    references: u64,
    pending: HashMap<u64, Pending>,
    channels: HashMap<SmolStr, Channel>,
}

/// A channel bridged to a Phoenix topic.
struct Channel {
    /// The name the peer subscribed with.
    name: SmolStr,
    join: u64,
    mount: Mount,
    online: Option<Online>,
    /// Frames buffered until the peer has read the subscription's reply.
    held: Option<Vec<Bytes>>,
    /// On a task's stream: how far the peer has been sent it.
    position: Option<Position>,
    /// The last seq among the buffered frames.
    held_seq: Option<u64>,
}

#[derive(Clone, Copy)]
pub(super) struct Position {
    pub key: SubscriptionKey,
    pub seq: Option<u64>,
}

impl Channel {
    fn note_seq(&mut self, payload: &RawValue) {
        #[derive(Deserialize)]
        struct Chunk {
            seq: u64,
        }
        let Some(position) = &mut self.position else {
            return;
        };

        let seq = if self.held.is_some() {
            &mut self.held_seq
        } else {
            &mut position.seq
        };
        *seq = serde_json::from_str(payload.get())
            .ok()
            .map(|Chunk { seq }| seq)
            .max(*seq);
    }
}

/// A pending request and its `requestId`.
enum Pending {
    Join {
        topic: SmolStr,
        request: Option<Box<str>>,
        resumes: bool,
    },
    Other {
        request: Option<Box<str>>,
        reservation: Option<Reservation>,
    },
}

impl Listener for Peer {
    fn has_room(&self) -> bool {
        self.sink.backlog()
            + self
                .bridge_state()
                .map_or(0, |state| state.lock().held_bytes())
            <= WAITING_BYTES_MAX
    }

    /// Handles a frame from an in-process socket. Runs under that socket's lock, so it must not
    /// send to the socket.
    fn hear(&self, heard: &ServerMessage<'_>) {
        let Some(state) = self.bridge_state() else {
            return;
        };

        let mut state = state.lock();
        if heard.event == phoenix::REPLY {
            let pending = heard
                .reference
                .and_then(|reference| state.pending.remove(&reference));
            if let (Some(pending), Ok(reply)) = (pending, serde_json::from_str(heard.payload.get()))
            {
                self.handle_reply(&mut state, pending, &reply);
            }
            return;
        }

        // Ignore frames left over from an earlier join.
        let is_current =
            |channel: &&mut Channel| heard.join.is_none_or(|join| join == channel.join);
        let Some(channel) = state.channels.get_mut(&*heard.topic).filter(is_current) else {
            return;
        };

        let own = &self.grant.peer;
        let frames = match &*heard.event {
            phoenix::CLOSE => {
                state.channels.remove(&*heard.topic);
                return;
            }
            // The client reconnects and resubscribes from its last seq.
            phoenix::ERROR => {
                return self.close(
                    CloseCode::Disconnected,
                    "a server error interrupted one of this connection's channels. Reconnect",
                );
            }
            phoenix::PRESENCE_STATE | phoenix::PRESENCE_DIFF if channel.name.is_empty() => return,
            phoenix::PRESENCE_STATE => {
                vec![channel.online.get_or_insert_default().begin(
                    &channel.name,
                    own,
                    heard.payload,
                )]
            }
            phoenix::PRESENCE_DIFF => {
                channel
                    .online
                    .get_or_insert_default()
                    .change(&channel.name, own, heard.payload)
            }
            event::NEW_MESSAGE if heard.is_only_a_hint() => return,
            event::NEW_MESSAGE if heard.topic.starts_with("messages:") => {
                let Some((id, frame)) = bridge::direct(heard.payload) else {
                    return;
                };
                self.acknowledge_message(heard.topic.as_ref().into(), id);
                vec![frame]
            }
            event => {
                channel.note_seq(heard.payload);
                let name = Some(channel.name.as_str()).filter(|name| !name.is_empty());
                vec![bridge::told(name, event, heard.payload)]
            }
        };

        let frames = frames.iter().map(|frame| encoder::text(frame));
        match &mut channel.held {
            Some(held) => held.extend(frames),
            None => frames.for_each(|frame| self.broadcast(&frame)),
        }
    }

    fn when_read(&self, call: WhenRead) {
        self.life.when_read(&self.sink, call);
    }

    /// The credential ended or the peer was too slow. Clients reconnect after this close code and
    /// authenticate again. A draining node closes the peer itself.
    fn ended(&self) {
        if self.is_there() && !self.realtime.core.is_draining() {
            self.close(
                CloseCode::Disconnected,
                "the connection to the node has ended. Reconnect",
            );
        }
    }
}

impl State {
    fn held_bytes(&self) -> usize {
        self.channels
            .values()
            .flat_map(|channel| channel.held.iter().flatten())
            .map(Bytes::len)
            .sum()
    }

    /// The reference for a request. `None` is the bridge's own, whose reply is discarded.
    fn next(&mut self, pending: Option<Pending>) -> u64 {
        self.references += 1;
        self.pending
            .extend(pending.map(|pending| (self.references, pending)));
        self.references
    }
}

/// A mount's index in `Bridge::sockets`.
const fn line(mount: Mount) -> usize {
    if matches!(mount, Mount::Main) { 1 } else { 0 }
}

impl Bridge {
    pub fn new(principal: Principal) -> Self {
        Self {
            principal,
            sockets: Default::default(),
            state: Mutex::default(),
        }
    }
}

impl Peer {
    pub(super) fn agent(&self) -> Option<AgentId> {
        self.bridge.as_ref()?.principal.agent
    }

    fn bridge_state(&self) -> Option<&Mutex<State>> {
        self.bridge.as_ref().map(|bridge| &bridge.state)
    }

    /// The in-process sockets opened so far.
    pub(super) fn inner_sockets(&self) -> impl Iterator<Item = &InnerSocket> {
        self.bridge
            .iter()
            .flat_map(|bridge| &bridge.sockets)
            .filter_map(OnceLock::get)
    }

    fn inner_socket(&self, mount: Mount) -> Result<&InnerSocket, Problem> {
        let bridge = self.bridge.as_ref().ok_or(Problem::ChannelNotAuthorized)?;
        let socket = &bridge.sockets[line(mount)];
        if let Some(socket) = socket.get() {
            return Ok(socket);
        }

        let made = InnerSocket::open(
            &self.realtime.core,
            mount,
            bridge.principal.clone(),
            self.myself.clone(),
        );
        let made = made.ok_or(Problem::ChannelLimitExceeded)?;
        Ok(socket.get_or_init(|| made))
    }

    fn send_inner(&self, mount: Mount, text: &str) -> Result<(), Problem> {
        if self.inner_socket(mount)?.send(text) {
            Ok(())
        } else {
            Err(Problem::MalformedMessage)
        }
    }

    /// Joins the agent's topics, which marks it online and delivers its events and messages.
    pub(super) fn begin_as_agent(&self, agent: AgentId) {
        for (mount, topic) in [
            (Mount::Agent, agent_topic(agent)),
            (Mount::Main, messages_topic(agent)),
        ] {
            if let Err(problem) = self.join_topic(mount, topic, None, None, None) {
                tracing::warn!(%agent, code = problem.code(), "an agent connected to the realtime endpoint `/v1`, but could not be marked as online");
            }
        }
    }

    /// Joins a topic for the `channel` that the peer subscribes to, and replies asynchronously.
    /// Without a channel, the join is the bridge's own.
    pub(super) fn join_topic(
        &self,
        mount: Mount,
        topic: String,
        channel: Option<&SmolStr>,
        position: Option<Position>,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let state = self.bridge_state().ok_or(Problem::ChannelNotAuthorized)?;
        let topic = SmolStr::from(topic);
        let after = position.and_then(|position| position.seq);
        let request = request.map(Box::from);
        let pending = channel.map(|_| Pending::Join {
            topic: topic.clone(),
            request,
            resumes: after.is_some(),
        });

        let reference = {
            let mut state = state.lock();
            let reference = state.next(pending);
            let name = channel.cloned().unwrap_or_default();
            let held = channel.map(|_| Vec::new());
            let channel = Channel {
                name,
                join: reference,
                mount,
                online: None,
                held,
                position,
                held_seq: None,
            };
            state.channels.insert(topic.clone(), channel);
            reference
        };

        let payload = after.map_or_else(Json::empty_object, |seq| {
            Json::of(&json!({ "after_seq": seq }))
        });

        // Outside the lock: the reply may arrive synchronously.
        self.send_inner(
            mount,
            &bridge::message(reference, reference, &topic, phoenix::JOIN, &payload),
        )
    }

    /// Stops the delivery of tasks' streams, and returns the last seq that each has sent.
    pub(super) fn leave_streams(&self) -> Vec<(SubscriptionKey, u64)> {
        let Some(mut state) = self.bridge_state().map(Mutex::lock) else {
            return Vec::new();
        };
        let streams = state
            .channels
            .extract_if(|_, channel| channel.position.is_some());
        streams
            .filter_map(|(_, channel)| Some((channel.position?.key, channel.position?.seq?)))
            .collect()
    }

    /// Leaves a bridged channel.
    pub(super) fn leave_topic(&self, topic: &str) {
        let Some(state) = self.bridge_state() else {
            return;
        };
        let Some(channel) = state.lock().channels.remove(topic) else {
            return;
        };

        let reference = state.lock().next(None);
        let text = bridge::message(
            channel.join,
            reference,
            topic,
            phoenix::LEAVE,
            &Json::empty_object(),
        );

        // The channel is already removed, so the result does not matter.
        let _left = self.send_inner(channel.mount, &text);
    }

    /// Appends a chunk to the stream of one of the agent's tasks; replies asynchronously.
    pub(super) fn emit_chunk(
        &self,
        topic: &str,
        data: &Json,
        key: Option<&str>,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let agent = self.agent().ok_or(Problem::ChannelNotAuthorized)?;
        let chunk = bridge::chunk(topic, data, key)?;
        self.push(
            Mount::Agent,
            &agent_topic(agent),
            event::TASK_STREAM_CHUNK,
            &chunk,
            request,
        )
    }

    /// Sends a message to an agent that is not connected at `/v1`; replies asynchronously.
    pub(super) fn write_to_agent(
        &self,
        to: AgentId,
        data: &Json,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let topic = messages_topic(self.agent().ok_or(Problem::PeerNotFound)?);
        self.push(
            Mount::Main,
            &topic,
            event::SEND_MESSAGE,
            &bridge::letter(to, data),
            request,
        )
    }

    fn push(
        &self,
        mount: Mount,
        topic: &str,
        event: &str,
        payload: &Json,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let state = self.bridge_state().ok_or(Problem::ChannelNotAuthorized)?;
        let (join, reference) = {
            let mut state = state.lock();
            let join = state
                .channels
                .get(topic)
                .map(|channel| channel.join)
                .ok_or(Problem::BackendError)?;

            let reservation = (event != event::ACKNOWLEDGE).then(|| self.meter.reserve());
            (
                join,
                state.next(Some(Pending::Other {
                    request: request.map(Box::from),
                    reservation,
                })),
            )
        };

        self.send_inner(
            mount,
            &bridge::message(join, reference, topic, event, payload),
        )
    }

    fn handle_reply(&self, state: &mut State, pending: Pending, reply: &Reply) {
        let answer = |request: Option<Box<str>>, recovered| {
            if !reply.is_ok() {
                let (code, message) = reply.refusal();
                return self.write(&frame::refusal(code, message, request.as_deref()));
            }
            let standing = reply
                .number("seq")
                .map(|seq| ChannelPosition { seq, recovered });
            self.acknowledge_standing(request.as_deref(), standing);
        };

        let (topic, request, resumes) = match pending {
            Pending::Other {
                request,
                reservation,
            } => {
                if let Some(reservation) = reservation.filter(|_| reply.is_ok()) {
                    reservation.charge();
                }
                return answer(request, None);
            }
            Pending::Join {
                topic,
                request,
                resumes,
            } => (topic, request, resumes),
        };

        let was_cut = reply
            .response
            .get("truncated")
            .and_then(serde_json::Value::as_bool);
        answer(request, was_cut.filter(|_| resumes).map(|was_cut| !was_cut));
        if !reply.is_ok() {
            state.channels.remove(&topic);
            return;
        }
        let Some(peer) = self.myself.upgrade() else {
            return;
        };

        span::spawn(async move {
            // As on any channel, the member list follows once the reply has been read.
            peer.until_read().await;
            peer.release(&topic);
        });
    }

    fn release(&self, topic: &str) {
        let Some(state) = self.bridge_state() else {
            return;
        };

        // Under the lock, so that nothing overtakes the buffered frames.
        let mut state = state.lock();
        let Some(channel) = state.channels.get_mut(topic) else {
            return;
        };

        if channel.mount != Mount::Main {
            let nobody = Room::default().snapshot(&channel.name, "").concat();
            self.broadcast(&encoder::text(&nobody));
        }
        if let Some(position) = &mut channel.position {
            position.seq = position.seq.max(channel.held_seq);
        }

        channel
            .held
            .take()
            .into_iter()
            .flatten()
            .for_each(|frame| self.broadcast(&frame));
    }

    /// Acknowledges a message once the peer has read it.
    fn acknowledge_message(&self, topic: SmolStr, id: String) {
        let Some(peer) = self.myself.upgrade() else {
            return;
        };
        span::spawn(async move {
            peer.until_read().await;
            let payload = Json::of(&json!({ "message_id": id }));
            // An unacknowledged message is redelivered.
            let _later = peer.push(Mount::Main, &topic, event::ACKNOWLEDGE, &payload, None);
        });
    }
}
