//! The bridge lets a peer message agents, see which agents are online, and read the streams of
//! tasks. It is used only in apps that are *bound to agents*, which means that agents can connect
//! to the app as peers.
//!
//! Those features are served over Phoenix channels, so the bridge opens Phoenix sockets inside the
//! process and translates between the two protocols. The usual permissions and limits therefore
//! apply, and streams and presence need no second implementation. The cost is the memory of up to
//! two extra sockets per peer. [`muster_protocol::realtime::bridge`] maps the names and events.
//!
//! A *mount* is one of the server's WebSocket endpoints, each of which serves its own set of
//! topics.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, MessageId};
use muster_protocol::base::json::Json;
use muster_protocol::realtime::bridge::{self, BridgedReply, OnlineAgents, ServerMessage};
use muster_protocol::realtime::frame;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::room::ChannelPresence;
use muster_protocol::wire::phoenix::event as phoenix;
use muster_protocol::wire::topic::{Mount, agent_topic, event, messages_topic};
use muster_protocol::wire::websocket::{CloseCode, encoder};
use muster_store::types::SubscriptionKey;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::replay::ChannelPosition;
use super::resume_point::{ResumePoint, SentPosition};
use super::resuming::EarlierEnd;
use super::socket::{PeerHandle, PeerMode, PeerSocket};
use super::usage::{AppMeter, MessageReservation};
use crate::phoenix::socket::in_process::{InProcessListener, InProcessSocket, ReadCallback};
use crate::runtime::span;
use crate::services::Core;

/// How many bytes may wait to be sent to the peer. Further frames stay in the Phoenix socket, which
/// applies its own rules for slow clients.
const BACKLOG_BYTES_MAX: usize = 256 * 1024;
/// How many unconfirmed mailbox messages are remembered. The retries of further messages reach the
/// peer as duplicates.
const UNCONFIRMED_MESSAGES_MAX: usize = 1_024;
pub(super) const NO_ACKNOWLEDGEMENTS: Problem = Problem::Invalid(
    "To acknowledge messages, connect to `/v1?acknowledge=true` with an agent's key.",
);

/// A Phoenix topic, and the socket endpoint (mount) that serves it.
pub(super) struct BridgedTopic {
    pub mount: Mount,
    pub name: String,
}

/// Returns the Phoenix topic that a channel maps to, or `None` for an ordinary channel.
///
/// # Errors
/// Fails if the peer may not use the Phoenix topic. A peer that is not an agent needs a token that
/// names the exact channel. A wildcard in the token is not enough, because these channels expose
/// the agents and tasks of the app's owner.
pub(super) fn bridged_topic(
    peer: &dyn PeerHandle,
    meter: &AppMeter,
    channel: &str,
) -> Result<Option<BridgedTopic>, Problem> {
    if !meter.is_bound() {
        return Ok(None);
    }

    let is_agent = peer.agent().is_some();
    let Some((mount, name)) = bridge::topic_of(channel, is_agent)? else {
        return Ok(None);
    };
    if !is_agent && !peer.socket().grant.lists_channel(channel) {
        return Err(Problem::ChannelNotAuthorized);
    }

    Ok(Some(BridgedTopic { mount, name }))
}

/// The in-process Phoenix sockets of one realtime connection.
pub(super) struct Bridge {
    core: Arc<Core>,
    meter: Arc<AppMeter>,
    /// The connection, which owns this bridge.
    peer: Weak<dyn PeerHandle>,
    /// The identity of the Phoenix sockets: an agent, or the app's owner.
    principal: Principal,
    /// The socket for agent topics and task streams. Both sockets are opened on first use.
    task_socket: OnceLock<InProcessSocket>,
    /// The socket for messages and for the list of online agents.
    main_socket: OnceLock<InProcessSocket>,
    state: Mutex<BridgeState>,
    myself: Weak<Self>,
}

#[derive(Default)]
struct BridgeState {
    /// The Phoenix `ref` of the latest request.
    last_ref: u64,
    /// The requests that await a reply, by `ref`.
    pending_requests: HashMap<u64, PendingBridgeRequest>,
    /// The joined topics, by name.
    channels: HashMap<SmolStr, BridgedChannel>,
    /// The ids of the mailbox messages that the peer was sent, but has not confirmed.
    unconfirmed_messages: HashSet<String>,
}

/// A joined Phoenix topic.
struct BridgedChannel {
    /// The channel name that the peer subscribed with. It is empty if the bridge joined the topic
    /// automatically, without a request from the peer.
    name: SmolStr,
    join_ref: u64,
    mount: Mount,
    online_agents: Option<OnlineAgents>,
    /// Frames that are buffered until the peer has read the subscription's reply.
    buffer: Option<Vec<Bytes>>,
    /// The highest chunk sequence number in `buffer`.
    last_buffered_seq: Option<u64>,
    /// Set if the topic is a task's stream.
    position: Option<BridgedStreamPosition>,
    /// Whether the topic's frames are dropped, because the connection is about to close.
    is_stopped: bool,
}

/// How much of a task's stream the peer has been sent.
pub(super) struct BridgedStreamPosition {
    /// Set if the subscription can resume on a new connection.
    pub resume_point: Option<Arc<ResumePoint>>,
    pub last_seq: Option<u64>,
    /// Set until the join has succeeded, if the peer had the same subscription on an earlier connection.
    pub earlier_end: Option<EarlierEnd>,
}

/// A Phoenix request that awaits its reply. `request_id` identifies the peer's own request, to
/// which the reply is forwarded.
enum PendingBridgeRequest {
    Join {
        topic: SmolStr,
        request_id: Option<Box<str>>,
        is_resuming: bool,
    },
    Push {
        request_id: Option<Box<str>>,
        /// Charged to the app's message quota if the push succeeds.
        reservation: Option<MessageReservation>,
    },
}

impl BridgedChannel {
    fn resume_point(&self) -> Option<&Arc<ResumePoint>> {
        self.position.as_ref()?.resume_point.as_ref()
    }

    /// Returns `None` unless the topic is a task's stream that can resume.
    fn sent_position(&self) -> Option<SentPosition> {
        let last_sent = self.position.as_ref()?.last_seq;
        Some(SentPosition::new(self.resume_point()?, last_sent))
    }

    /// Records that a task's stream starts after `seq`. If that skips chunks that the peer has missed
    /// since an earlier connection, a `gap` frame precedes the stream.
    fn record_start(&mut self, seq: u64, is_truncated: bool) {
        let Some(position) = &mut self.position else {
            return;
        };
        if let Some(point) = &position.resume_point {
            point.start_after(seq);
        }

        let Some(earlier_end) = position.earlier_end.take() else {
            return;
        };

        // A peer with a known start learns from the join's reply whether it has missed chunks.
        let has_known_start = position.last_seq.is_some();
        let is_purged = is_truncated && seq == 0;
        if !has_known_start
            && (earlier_end.seq < seq || is_purged)
            && let Some(buffer) = &mut self.buffer
        {
            buffer.insert(0, encoder::text(&frame::gap(&[self.name.to_string()])));
        }
        earlier_end.forget();
    }

    /// Resets the stream position if a restart makes the seqs begin again at 1. That happens after
    /// a restore, and after a failover that lost chunks.
    fn record_restart(&mut self, payload: &RawValue) {
        #[derive(Deserialize)]
        struct Restart {
            restored: bool,
        }

        if let Ok(Restart { restored: true }) = serde_json::from_str(payload.get())
            && let Some(position) = &mut self.position
        {
            position.last_seq = Some(0);
            self.last_buffered_seq = None;
            if let Some(point) = &position.resume_point {
                point.start_over();
            }
        }
    }

    /// Advances the stream position if the payload is a chunk.
    fn record_seq(&mut self, payload: &RawValue) {
        #[derive(Deserialize)]
        struct Chunk {
            seq: u64,
        }

        let Some(position) = &mut self.position else {
            return;
        };
        let last_seq = if self.buffer.is_some() {
            &mut self.last_buffered_seq
        } else {
            &mut position.last_seq
        };

        if let Ok(Chunk { seq }) = serde_json::from_str(payload.get()) {
            *last_seq = Some(seq).max(*last_seq);
        }
    }
}

impl BridgeState {
    fn buffered_bytes(&self) -> usize {
        self.channels
            .values()
            .flat_map(|channel| channel.buffer.iter().flatten())
            .map(Bytes::len)
            .sum()
    }

    /// Returns the `ref` for a new request. If `pending` is `None`, the reply will be ignored.
    fn next_ref(&mut self, pending: Option<PendingBridgeRequest>) -> u64 {
        self.last_ref += 1;
        if let Some(pending) = pending {
            self.pending_requests.insert(self.last_ref, pending);
        }
        self.last_ref
    }
}

impl Bridge {
    pub fn new(
        core: Arc<Core>,
        meter: Arc<AppMeter>,
        peer: Weak<dyn PeerHandle>,
        principal: Principal,
    ) -> Arc<Self> {
        Arc::new_cyclic(|myself| Self {
            core,
            meter,
            peer,
            principal,
            task_socket: OnceLock::new(),
            main_socket: OnceLock::new(),
            state: Mutex::default(),
            myself: myself.clone(),
        })
    }

    pub fn agent(&self) -> Option<AgentId> {
        self.principal.agent
    }

    /// Returns the peer's credential, if the peer is an agent.
    pub fn agent_principal(&self) -> Option<&Principal> {
        self.agent().map(|_| &self.principal)
    }

    /// Returns the Phoenix sockets that have been opened so far.
    pub fn sockets(&self) -> impl Iterator<Item = &InProcessSocket> {
        [&self.task_socket, &self.main_socket]
            .into_iter()
            .filter_map(OnceLock::get)
    }

    fn get_or_open_socket(&self, mount: Mount) -> Result<&InProcessSocket, Problem> {
        let cell = if mount == Mount::Main {
            &self.main_socket
        } else {
            &self.task_socket
        };
        if let Some(socket) = cell.get() {
            return Ok(socket);
        }

        let socket = InProcessSocket::open(
            &self.core,
            mount,
            self.principal.clone(),
            self.myself.clone(),
        )
        .ok_or(Problem::ChannelLimitExceeded)?;
        Ok(cell.get_or_init(|| socket))
    }

    fn send(&self, mount: Mount, text: &str) -> Result<(), Problem> {
        if self.get_or_open_socket(mount)?.send(text) {
            Ok(())
        } else {
            Err(Problem::MalformedMessage)
        }
    }

    /// If the peer is an agent, joins the agent's topics. This marks the agent as online, and
    /// starts the delivery of its events and messages.
    pub fn join_agent_topics(&self) {
        let Some(agent) = self.agent() else { return };

        for (mount, name) in [
            (Mount::Agent, agent_topic(agent)),
            (Mount::Main, messages_topic(agent)),
        ] {
            if let Err(problem) = self.join_topic(BridgedTopic { mount, name }, None, None, None) {
                tracing::warn!(%agent, code = problem.code(), "an agent connected to the realtime endpoint `/v1`, but could not be marked as online");
            }
        }
    }

    /// If the peer is an agent, opens a Phoenix socket without joining a topic. The node closes that
    /// socket when the agent is stopped or erased, which then closes the peer's connection.
    pub fn watch_agent(&self) -> Result<(), Problem> {
        if self.agent().is_some() {
            self.get_or_open_socket(Mount::Main)?;
        }
        Ok(())
    }

    /// Joins a Phoenix topic because the peer has subscribed to `channel`. The peer gets its reply
    /// when the join finishes. A `channel` of `None` means that the peer did not ask for this join,
    /// so no reply is sent.
    pub fn join_topic(
        &self,
        topic: BridgedTopic,
        channel: Option<&SmolStr>,
        position: Option<BridgedStreamPosition>,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let mount = topic.mount;
        let topic = SmolStr::from(topic.name);
        let after_seq = position.as_ref().and_then(|position| position.last_seq);
        let pending = channel.is_some().then(|| PendingBridgeRequest::Join {
            topic: topic.clone(),
            request_id: request_id.map(Box::from),
            is_resuming: after_seq.is_some(),
        });

        let join_ref = {
            let mut state = self.state.lock();
            let join_ref = state.next_ref(pending);
            let bridged = BridgedChannel {
                name: channel.cloned().unwrap_or_default(),
                join_ref,
                mount,
                online_agents: None,
                buffer: channel.is_some().then(Vec::new),
                last_buffered_seq: None,
                position,
                is_stopped: false,
            };
            state.channels.insert(topic.clone(), bridged);
            join_ref
        };

        let payload = match after_seq {
            Some(seq) => Json::from_value(&json!({ "after_seq": seq })),
            None => Json::empty_object(),
        };

        // The lock is released first, because the reply may arrive before `send` returns.
        self.send(
            mount,
            &bridge::encode_phoenix_message(join_ref, join_ref, &topic, phoenix::JOIN, &payload),
        )
    }

    /// Returns how far each task stream that can resume has been sent.
    pub fn sent_positions(&self) -> Vec<SentPosition> {
        let state = self.state.lock();
        let channels = state.channels.values();
        channels.filter_map(BridgedChannel::sent_position).collect()
    }

    /// Like [`Self::sent_positions`], but also stops the delivery of those streams.
    pub fn stop_resumable_streams(&self) -> Vec<SentPosition> {
        let mut positions = Vec::new();
        for channel in self.state.lock().channels.values_mut() {
            if let Some(position) = channel.sent_position() {
                channel.is_stopped = true;
                positions.push(position);
            }
        }
        positions
    }

    /// Returns how far the task stream with this key has been sent.
    pub fn find_sent_position(&self, key: SubscriptionKey) -> Option<SentPosition> {
        let state = self.state.lock();
        for channel in state.channels.values() {
            if channel.resume_point().is_some_and(|point| point.key == key) {
                return channel.sent_position();
            }
        }
        None
    }

    pub fn leave_topic(&self, topic: &str) {
        let Some(channel) = self.state.lock().channels.remove(topic) else {
            return;
        };

        let request_ref = self.state.lock().next_ref(None);
        let text = bridge::encode_phoenix_message(
            channel.join_ref,
            request_ref,
            topic,
            phoenix::LEAVE,
            &Json::empty_object(),
        );

        // The channel is already removed, so its frames are ignored even if this fails.
        let _ = self.send(channel.mount, &text);
    }

    /// Appends a chunk to the stream of one of the agent's tasks, and replies to the peer later.
    pub fn emit_chunk(
        &self,
        stream_topic: &str,
        data: &Json,
        idempotency_key: Option<&str>,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let agent = self.agent().ok_or(Problem::ChannelNotAuthorized)?;
        let chunk = bridge::to_chunk_payload(stream_topic, data, idempotency_key)?;
        self.push(
            Mount::Agent,
            &agent_topic(agent),
            event::TASK_STREAM_CHUNK,
            &chunk,
            request_id,
        )
    }

    /// Sends a message to the mailbox of an agent that has no realtime connection, and replies to
    /// the peer later.
    pub fn send_to_agent(
        &self,
        to: AgentId,
        data: &Json,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let topic = messages_topic(self.agent().ok_or(Problem::PeerNotFound)?);
        self.push(
            Mount::Main,
            &topic,
            event::SEND_MESSAGE,
            &bridge::to_agent_message(to, data),
            request_id,
        )
    }

    /// Sends an event on a joined topic.
    fn push(
        &self,
        mount: Mount,
        topic: &str,
        event: &str,
        payload: &Json,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let mut state = self.state.lock();
        let join_ref = state
            .channels
            .get(topic)
            .ok_or(Problem::BackendError)?
            .join_ref;
        let pending = PendingBridgeRequest::Push {
            request_id: request_id.map(Box::from),
            reservation: (event != event::ACKNOWLEDGE).then(|| self.meter.reserve()),
        };
        let request_ref = state.next_ref(Some(pending));
        drop(state);

        self.send(
            mount,
            &bridge::encode_phoenix_message(join_ref, request_ref, topic, event, payload),
        )
    }

    fn handle_reply(
        &self,
        peer: &Arc<dyn PeerHandle>,
        state: &mut BridgeState,
        pending: PendingBridgeRequest,
        reply: &BridgedReply,
    ) {
        match pending {
            PendingBridgeRequest::Push {
                request_id,
                reservation,
            } => {
                if let Some(reservation) = reservation
                    && reply.is_ok()
                {
                    reservation.charge();
                }
                forward_reply(peer.socket(), reply, request_id.as_deref(), None);
            }
            PendingBridgeRequest::Join {
                topic,
                request_id,
                is_resuming,
            } => {
                let is_truncated = reply
                    .response
                    .get("truncated")
                    .and_then(serde_json::Value::as_bool);
                // Tell a resuming peer whether it will get all the chunks that it missed. A
                // truncated stream has already dropped some of those chunks.
                let recovered = match is_truncated {
                    Some(is_truncated) if is_resuming => Some(!is_truncated),
                    _ => None,
                };
                forward_reply(peer.socket(), reply, request_id.as_deref(), recovered);

                if !reply.is_ok() {
                    state.channels.remove(&topic);
                    return;
                }

                if let Some(channel) = state.channels.get_mut(&topic)
                    && let Some(seq) = stream_start(reply)
                {
                    channel.record_start(seq, is_truncated == Some(true));
                }
                self.flush_buffer_after_reply(peer, topic);
            }
        }
    }

    /// Sends the member list and the other buffered frames once the peer has had time to read the
    /// subscription's reply. Ordinary channels use the same order.
    fn flush_buffer_after_reply(&self, peer: &Arc<dyn PeerHandle>, topic: SmolStr) {
        let Some(bridge) = self.myself.upgrade() else {
            return;
        };

        let peer = peer.clone();
        span::spawn(async move {
            peer.socket().pause_for_reader().await;
            bridge.flush_buffer(peer.socket(), &topic);
        });
    }

    /// Sends a new subscription's buffered frames, and ends the buffering.
    fn flush_buffer(&self, socket: &PeerSocket, topic: &str) {
        // Frames are written under the lock, so that nothing overtakes the buffered frames.
        let mut state = self.state.lock();
        let Some(channel) = state.channels.get_mut(topic) else {
            return;
        };
        if channel.is_stopped {
            return;
        }

        // Clients expect a member list on every channel. For a task's stream, it is empty.
        if channel.mount != Mount::Main {
            let empty_list = ChannelPresence::default()
                .snapshot(&channel.name, "")
                .concat();
            socket.broadcast(&encoder::text(&empty_list));
        }
        if let Some(position) = &mut channel.position {
            position.last_seq = position.last_seq.max(channel.last_buffered_seq);
        }

        for frame in channel.buffer.take().unwrap_or_default() {
            socket.broadcast(&frame);
        }
    }

    /// Passes on the peer's own acknowledgement of a mailbox message.
    pub fn acknowledge_processed(
        &self,
        mode: PeerMode,
        message: MessageId,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let (Some(agent), PeerMode::FullWithAcknowledgements) = (self.agent(), mode) else {
            return Err(NO_ACKNOWLEDGEMENTS);
        };

        let topic = messages_topic(agent);
        let payload = Json::from_value(&json!({ "message_id": message }));
        self.push(
            Mount::Main,
            &topic,
            event::ACKNOWLEDGE,
            &payload,
            request_id,
        )
    }

    /// Sends a mailbox message to the peer. If the peer does not acknowledge messages itself, the
    /// bridge does so once the peer has answered a later ping. Until then the message stays in the
    /// mailbox, so a new connection receives it again.
    fn deliver_message(
        &self,
        socket: &PeerSocket,
        state: &mut BridgeState,
        message: &ServerMessage<'_>,
    ) {
        let Some((message_id, frame)) = bridge::to_direct_frame(message.payload) else {
            return;
        };

        if socket.mode == PeerMode::FullWithAcknowledgements {
            socket.grant_free_reply();
            socket.broadcast(&encoder::text(&frame));
            return;
        }

        // The mailbox retries a message while the peer is slow to answer. A second copy on the same
        // connection could only arrive after the first, so a retry sends just another ping.
        if !state.unconfirmed_messages.contains(&message_id) {
            socket.broadcast(&encoder::text(&frame));
        }
        if state.unconfirmed_messages.len() < UNCONFIRMED_MESSAGES_MAX {
            state.unconfirmed_messages.insert(message_id.clone());
        }

        let bridge = self.myself.clone();
        let topic = SmolStr::new(&message.topic);
        socket.when_read(move || {
            if let Some(bridge) = bridge.upgrade() {
                bridge.acknowledge_message(&topic, &message_id);
            }
        });
    }

    fn acknowledge_message(&self, topic: &str, message_id: &str) {
        self.state.lock().unconfirmed_messages.remove(message_id);

        let payload = Json::from_value(&json!({ "message_id": message_id, "received_only": true }));
        // If this fails, the message is delivered again.
        let _ = self.push(Mount::Main, topic, event::ACKNOWLEDGE, &payload, None);
    }
}

/// Returns the seq after which a task's stream starts, according to the reply to its join. The
/// reply's `first_seq` is 0 if no earlier chunk is sent.
fn stream_start(reply: &BridgedReply) -> Option<u64> {
    match reply.number("first_seq")? {
        0 => reply.number("seq"),
        first_seq => Some(first_seq - 1),
    }
}

/// Passes a Phoenix reply on to the peer, as an `ack` or an `error` frame.
fn forward_reply(
    socket: &PeerSocket,
    reply: &BridgedReply,
    request_id: Option<&str>,
    recovered: Option<bool>,
) {
    if !reply.is_ok() {
        let (code, message) = reply.error();
        return socket.write(&frame::error_with_code(code, message, request_id));
    }

    let position = reply
        .number("seq")
        .map(|seq| ChannelPosition { seq, recovered });
    socket.acknowledge_at(request_id, position);
}

impl InProcessListener for Bridge {
    fn has_capacity(&self) -> bool {
        self.peer.upgrade().is_none_or(|peer| {
            peer.socket().sink.backlog() + self.state.lock().buffered_bytes() <= BACKLOG_BYTES_MAX
        })
    }

    /// Translates a frame from a Phoenix socket. This runs under that socket's lock, so it must not
    /// send to the socket.
    fn on_message(&self, message: &ServerMessage<'_>) {
        let Some(peer) = self.peer.upgrade() else {
            return;
        };
        let socket = peer.socket();
        let mut state = self.state.lock();

        if message.event == phoenix::REPLY {
            if let Some(request_ref) = message.request_ref
                && let Some(pending) = state.pending_requests.remove(&request_ref)
                && let Ok(reply) = serde_json::from_str(message.payload.get())
            {
                self.handle_reply(&peer, &mut state, pending, &reply);
            }
            return;
        }

        let Some(channel) = state.channels.get_mut(&*message.topic) else {
            return;
        };
        let is_from_earlier_join = message
            .join_ref
            .is_some_and(|join_ref| join_ref != channel.join_ref);
        if is_from_earlier_join || channel.is_stopped {
            return;
        }

        let peer_id = &socket.grant.peer;
        let frames = match &*message.event {
            phoenix::CLOSE => {
                state.channels.remove(&*message.topic);
                return;
            }
            // The Phoenix channel has crashed. Closing the connection makes the client reconnect
            // and subscribe again from its last sequence number.
            phoenix::ERROR => {
                return socket.close(
                    CloseCode::Disconnected,
                    "a server error interrupted one of this connection's channels. Reconnect",
                );
            }
            // An empty name means that the bridge joined this topic automatically. The peer has not
            // subscribed to it, so presence events are not forwarded.
            phoenix::PRESENCE_STATE | phoenix::PRESENCE_DIFF if channel.name.is_empty() => return,
            phoenix::PRESENCE_STATE => {
                let online_agents = channel.online_agents.get_or_insert_default();
                vec![online_agents.apply_state(&channel.name, peer_id, message.payload)]
            }
            phoenix::PRESENCE_DIFF => {
                let online_agents = channel.online_agents.get_or_insert_default();
                online_agents.apply_diff(&channel.name, peer_id, message.payload)
            }
            event::NEW_MESSAGE if message.is_duplicate_notification() => return,
            event::NEW_MESSAGE if message.topic.starts_with("messages:") => {
                return self.deliver_message(socket, &mut state, message);
            }
            event => {
                if event == event::STREAM_RESTART {
                    channel.record_restart(message.payload);
                }
                channel.record_seq(message.payload);
                let name = Some(channel.name.as_str()).filter(|name| !name.is_empty());
                vec![bridge::to_event_frame(name, event, message.payload)]
            }
        };

        for frame in frames {
            let frame = encoder::text(&frame);
            match &mut channel.buffer {
                Some(buffer) => buffer.push(frame),
                None => socket.broadcast(&frame),
            }
        }
    }

    fn when_read(&self, callback: ReadCallback) {
        if let Some(peer) = self.peer.upgrade() {
            peer.socket().when_read(callback);
        }
    }

    /// Closes the peer's connection when one of its Phoenix sockets ends. A socket ends if the
    /// credential is revoked or the peer is too slow. The close code makes the client reconnect and
    /// authenticate again. During a shutdown, this method does nothing, because the node closes the
    /// peer's connection itself.
    fn on_closed(&self) {
        if let Some(peer) = self.peer.upgrade()
            && peer.socket().is_open()
            && !self.core.is_draining()
        {
            peer.socket().close(
                CloseCode::Disconnected,
                "the connection to the node has ended. Reconnect",
            );
        }
    }
}
