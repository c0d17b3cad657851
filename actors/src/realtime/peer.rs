//! One WebSocket connection of a peer. This module starts and ends the connection, and passes each
//! incoming frame to the type that handles it.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use muster_platform::reply::Reply;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AgentId, CredentialId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::rate_limiter::Rate;
use muster_protocol::realtime::app::AppPermission;
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::namespace::SubscribeOptions;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{self, ClientRequest, ParsedRealtimeFrame};
use muster_protocol::realtime::{FRAME_BYTES_MAX, frame};
use muster_protocol::wire::websocket::CloseCode;
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_store::types::SubscriptionKey;
use parking_lot::Mutex;
use serde_json::value::RawValue;
use smol_str::SmolStr;

use super::Realtime;
use super::bridge::{Bridge, NO_ACKNOWLEDGEMENTS, bridged_topic};
use super::direct_messages::DirectRequest;
use super::expiry::ExpiringConnection;
use super::group_workers::DeliveryClaims;
use super::keys::key_principal;
use super::publishing::{ChannelPublishRequest, PeerMessage, PublishResult};
use super::question_requests::QuestionHandler;
use super::resume_point::SentPosition;
use super::resuming::request_confirmation;
use super::socket::{PeerHandle, PeerMode, PeerSocket};
use super::subscribing::ChannelSubscriber;
use super::subscriptions::SubscriptionTable;
use super::usage::AppMeter;
use crate::connections::handler::SocketHandler;
use crate::connections::{
    ClientConnection, ConnectionDescription, ConnectionRegistration, SocketReservation,
};
use crate::egress::Sink;
use crate::egress::liveness::PeerLiveness;
use crate::runtime::span;

/// The rate limit for a connection's incoming frames, unless its app sets another.
pub const DEFAULT_FRAME_RATE: Rate = Rate::per_second(100, 200);
/// The reconnect delay that is suggested to clients when the node shuts down.
const RETRY_AFTER_MS: u64 = 1_000;
/// The WebSocket close codes "normal closure" and "going away". A browser sends the second one when
/// the user leaves the page.
const DELIBERATE_CLOSE_CODES: [u16; 2] = [1000, 1001];

/// A realtime connection. Every idle connection keeps this struct in memory, so the rarely needed
/// parts are behind pointers to keep it small.
pub struct PeerConnection {
    realtime: Arc<Realtime>,
    socket: PeerSocket,
    subscriptions: Mutex<SubscriptionTable>,
    meter: Arc<AppMeter>,
    registration: OnceLock<ConnectionRegistration>,
    /// Counts towards the app's connection limit.
    _connection_permit: SocketReservation,
    /// Connects the peer to agents and tasks. It is set only if the app is bound to agents, which
    /// means that agents can connect to the app as peers.
    bridge: Option<Arc<Bridge>>,
}

/// The result of a successful handshake.
pub struct PeerAdmission {
    /// The peer's identity and permissions.
    pub grant: Grant,
    /// How many credentials this node had revoked when the key was checked. The connection registry
    /// compares this number with the current count to detect a later revocation.
    pub as_of: u64,
    /// The owner of the peer's app.
    pub owner: UserId,
    pub address: IpAddr,
    /// The rate limit for incoming frames.
    pub rate: Rate,
    /// Counts towards the app's connection limit.
    pub connection_permit: SocketReservation,
    /// The identity with which the peer reaches agents and tasks, if the app is bound to agents.
    pub principal: Option<Principal>,
    /// The token's private metadata, which is sent only to this peer.
    pub metadata: Option<Json>,
    /// The id whose revocation closes the connection, if the peer is an end user.
    pub revocation_id: Option<CredentialId>,
}

impl PeerConnection {
    /// Registers a new connection, and sends the welcome frame once all nodes can reach the
    /// connection.
    pub async fn start(
        realtime: Arc<Realtime>,
        admission: PeerAdmission,
        mode: PeerMode,
        sink: Arc<Sink>,
    ) -> Arc<Self> {
        let PeerAdmission {
            grant,
            as_of,
            owner,
            address,
            rate,
            connection_permit: permit,
            principal,
            metadata,
            revocation_id,
        } = admission;

        // The connection is registered under its key, so that revoking the key closes it.
        let registered_as = Principal {
            address: Some(address),
            revocation_id,
            ..key_principal(&grant.key, owner, as_of)
        };

        let socket = PeerSocket::new(realtime.context.clone(), grant, mode, sink, rate);
        let meter = realtime.meters.for_app(socket.app());
        let peer = Arc::new_cyclic(|myself: &Weak<Self>| {
            let bridge = principal.map(|principal| {
                Bridge::new(
                    realtime.core.clone(),
                    meter.clone(),
                    myself.clone(),
                    principal,
                )
            });
            Self {
                realtime,
                socket,
                subscriptions: Mutex::default(),
                meter,
                registration: OnceLock::new(),
                _connection_permit: permit,
                bridge,
            }
        });

        // The welcome frame must be the first frame, but direct messages can arrive as soon as the
        // connection is registered. So hold them back until the welcome frame is written.
        let socket = &peer.socket;
        let pause = socket.pause_direct_messages();
        peer.register(&registered_as).await;
        let now = socket.context.environment.now();
        let welcome = frame::welcome(
            &socket.grant.peer,
            socket.grant.expires_at(),
            now,
            metadata.as_ref(),
        );
        socket.write(welcome.as_bytes());
        drop(pause);

        peer.questions().send_open_questions(&peer.meter);
        if let Some(bridge) = &peer.bridge {
            if mode.has_mailbox() {
                bridge.join_agent_topics();
            } else if bridge.watch_agent().is_err() {
                let reason = "the key has reached its connection limit";
                socket.close(CloseCode::TooManyConnections, reason);
            }
        }
        peer
    }

    async fn register(self: &Arc<Self>, principal: &Principal) {
        let realtime = &self.realtime;
        realtime.context.metrics.sockets.inc();
        realtime.directory.add(self.clone());
        realtime.expiries.add(&self.socket, self);

        let connection: Weak<Self> = Arc::downgrade(self);
        let registration = realtime.core.connections.register(principal, connection);
        // This is the only code that sets the cell, so setting it cannot fail.
        let _ = self.registration.set(registration);

        if !realtime.context.cluster.is_alone() && self.socket.mode != PeerMode::Listening {
            realtime.directory.listen(self.clone()).await;
        }
    }

    fn subscriber(self: &Arc<Self>) -> ChannelSubscriber<'_> {
        ChannelSubscriber {
            services: &self.realtime.subscription_services,
            peer: self.clone(),
            table: &self.subscriptions,
            meter: &self.meter,
            bridge: self.bridge.as_deref(),
        }
    }

    fn questions(self: &Arc<Self>) -> QuestionHandler {
        QuestionHandler {
            interventions: self.realtime.interventions.clone(),
            peer: self.clone(),
        }
    }

    fn delivery_claims(&self) -> DeliveryClaims<'_> {
        DeliveryClaims {
            queues: &self.realtime.core.queues,
            workers: self.subscriptions.lock().group_workers(),
        }
    }

    /// Handles one incoming frame.
    fn receive(self: &Arc<Self>, text: &str) {
        let socket = &self.socket;
        if !socket.is_open() {
            return;
        }

        let now_ms = socket.context.environment.monotonic_ms();
        let ParsedRealtimeFrame {
            id,
            request: parsed,
        } = request::parse(text, socket.context.limits.json_depth_max);
        let is_exempt = parsed
            .as_ref()
            .is_ok_and(|request| self.take_rate_exemption(request));
        if !is_exempt && !socket.admit_frame(now_ms) {
            socket.close(
                CloseCode::TooManyMessages,
                "too many messages per second. Send fewer, or ask the app's owner to raise the limit",
            );
            return;
        }

        let request_id = id.map(RawValue::get);
        let (kind, result) = match parsed {
            Ok(request) => (
                metric_label(&request),
                self.handle_request(request, request_id),
            ),
            Err(problem) => ("refused", Err(problem)),
        };

        socket
            .context
            .metrics
            .messages_received
            .get_or_create(&[("kind", kind)])
            .inc();
        if let Err(problem) = result {
            socket.refuse(problem, request_id);
        }
    }

    /// Returns whether a request is exempt from the rate limit. Acknowledgements of messages
    /// and answers to questions are exempt. The client cannot control their rate, because it must
    /// respond to whatever the server sends.
    fn take_rate_exemption(&self, request: &ClientRequest<'_>) -> bool {
        match request {
            ClientRequest::UpdateDelivery(delivery, _) => {
                self.delivery_claims().renew(*delivery).is_some()
                    || self.subscriptions.lock().count_late_ack()
            }
            ClientRequest::AnswerQuestion { .. } | ClientRequest::Acknowledge(_) => {
                self.socket.take_free_reply()
            }
            _ => false,
        }
    }

    fn handle_request(
        self: &Arc<Self>,
        request: ClientRequest<'_>,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        match request {
            ClientRequest::Ping => self.socket.write(frame::PONG),
            ClientRequest::Acknowledge(message) => {
                let bridge = self.bridge.as_ref().ok_or(NO_ACKNOWLEDGEMENTS)?;
                bridge.acknowledge_processed(self.socket.mode, message, request_id)?;
            }
            ClientRequest::Subscribe {
                channel,
                with_metadata,
                options,
            } => {
                self.subscribe(channel.into(), with_metadata, options, request_id)?;
            }
            ClientRequest::Unsubscribe { channel } => {
                self.subscriber().unsubscribe(&channel);
                self.socket.acknowledge(request_id);
            }
            ClientRequest::Publish { channel, data, key } => {
                self.publish(&channel, &Json::from_raw(data), key.as_deref(), request_id)?;
            }
            ClientRequest::Send { to, data, key } => {
                let key = key.map(RawValue::get);
                self.send_direct(&to, &Json::from_raw(data), key, request_id)?;
            }
            ClientRequest::AskQuestion(question) => self.questions().ask(*question, request_id)?,
            ClientRequest::GetQuestion(question_id) => {
                self.questions().get(question_id, request_id)
            }
            ClientRequest::AnswerQuestion { id, answer } => {
                self.questions()
                    .answer(id, Json::from_raw(answer), request_id);
            }
            ClientRequest::UpdateDelivery(delivery, action) => {
                self.delivery_claims()
                    .apply(self.clone(), delivery, action, request_id);
            }
        }

        Ok(())
    }

    fn subscribe(
        self: &Arc<Self>,
        name: SmolStr,
        with_metadata: bool,
        options: SubscribeOptions,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let pending = self
            .subscriber()
            .begin(name, with_metadata, options, request_id)?;

        // The subscription is completed in a separate task, because that step waits for other nodes
        // and for the store.
        if let Some(pending) = pending {
            let peer = self.clone();
            span::spawn(async move { peer.subscriber().complete(pending).await });
        }
        Ok(())
    }

    fn outgoing_message<'a>(&'a self, data: &'a Json) -> PeerMessage<'a> {
        PeerMessage {
            connection_id: self.socket.id,
            from: &self.socket.grant.peer,
            metadata: self.socket.grant.metadata(),
            data,
        }
    }

    /// Publishes a message and replies. On a channel with history, the reply waits until the
    /// message is stored.
    fn publish(
        self: &Arc<Self>,
        name: &str,
        data: &Json,
        idempotency_key: Option<&str>,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let grant = &self.socket.grant;
        let (channel, _) = self.meter.parse_channel_name(name)?;
        if let Some(topic) = bridged_topic(&**self, &self.meter, channel)? {
            grant.check_action_on(AppPermission::Publish, channel)?;
            self.meter.check_message_quota()?;
            let bridge = self.bridge.as_ref().ok_or(Problem::ChannelNotAuthorized)?;
            return bridge.emit_chunk(&topic.name, data, idempotency_key, request_id);
        }

        let make_callback = || {
            let peer = Arc::downgrade(self);
            let request_id = request_id.map(Box::<str>::from);
            move |result: PublishResult| {
                if let Some(peer) = peer.upgrade() {
                    peer.reply_to_publish(result, request_id.as_deref());
                }
            }
        };
        let publish = ChannelPublishRequest {
            grant,
            name,
            message: self.outgoing_message(data),
            idempotency_key,
        };

        let is_published = self
            .realtime
            .publisher
            .publish(&self.meter, publish, make_callback)?;
        if is_published {
            self.socket.acknowledge(request_id);
        }
        Ok(())
    }

    fn reply_to_publish(&self, result: PublishResult, request_id: Option<&str>) {
        match (result, request_id) {
            (Ok(Some(stored)), Some(request_id)) => {
                let ack = frame::publish_ack(request_id, &stored.stamp());
                // `write_soon` lets the acknowledgement share one write with the connection's other
                // output.
                self.socket
                    .sink
                    .write_soon(|out| out.extend_from_slice(&ack));
            }
            (Ok(_), _) => self.socket.acknowledge(request_id),
            (Err(problem), _) => self.socket.refuse(problem, request_id),
        }
    }

    /// Sends a direct message to the peer `to`. If the message is stored for an agent, the reply waits
    /// for that.
    fn send_direct(
        self: &Arc<Self>,
        to: &str,
        data: &Json,
        idempotency_key: Option<&str>,
        request_id: Option<&str>,
    ) -> Result<(), Problem> {
        let request = DirectRequest {
            grant: &self.socket.grant,
            agent: self.bridge.as_deref().and_then(Bridge::agent_principal),
            to,
            message: self.outgoing_message(data),
            request_id,
            idempotency_key,
            sending_task: None,
        };

        let direct_messages = &self.realtime.direct_messages;
        let is_connected = direct_messages.send_to_connections(&self.meter, request)?;
        if !direct_messages.needs_store(&self.meter, request, is_connected)? {
            self.socket.acknowledge(request_id);
            return Ok(());
        }

        // An agent that has joined its own mailbox's topic writes through that topic, where it also
        // learns what has become of the message. That path would not recognize a repeated key.
        let has_mailbox = request.agent.is_some() && self.socket.mode.has_mailbox();
        if let Some(bridge) = &self.bridge
            && has_mailbox
            && !is_connected
            && idempotency_key.is_none()
            && let Some(agent) = agent_of(to)
        {
            return bridge.send_to_agent(agent, data, request_id);
        }

        let peer = Arc::downgrade(self);
        let request_id = request_id.map(Box::<str>::from);
        let reply = Reply::new(move |result: Result<(), Problem>| {
            let Some(peer) = peer.upgrade() else { return };
            match result {
                Ok(()) => peer.socket.acknowledge(request_id.as_deref()),
                Err(problem) => peer.socket.refuse(problem, request_id.as_deref()),
            }
        });
        direct_messages.store(&self.meter, request, is_connected, reply);
        Ok(())
    }

    /// Returns how far each subscription that can resume has been sent.
    fn sent_positions(&self) -> Vec<SentPosition> {
        let mut positions = self.subscriptions.lock().sent_positions();
        if let Some(bridge) = &self.bridge {
            positions.extend(bridge.sent_positions());
        }
        positions
    }

    /// Ends the subscriptions, saves the position that the client confirms for each, and then calls
    /// `close`. The positions let the subscriptions resume after a reconnect. Does nothing if the
    /// connection is already closing.
    fn save_positions_then(&self, close: impl FnOnce(&PeerSocket) + Send + 'static) {
        // Holding `peer` keeps the connection registered until the positions are saved. A node that
        // is shutting down waits for its registered connections, so it also waits for the save.
        let Some(peer) = self.realtime.directory.get(&self.socket) else {
            return;
        };
        if !self.socket.stop_reading() {
            return;
        }

        let mut positions = self.subscriptions.lock().leave_resumable_rooms();
        if let Some(bridge) = &self.bridge {
            positions.extend(bridge.stop_resumable_streams());
        }
        if positions.is_empty() {
            return close(&self.socket);
        }

        let realtime = self.realtime.clone();
        span::spawn(async move {
            let saved_positions = &realtime.subscription_services.positions;
            saved_positions
                .save_before_close(peer.socket(), positions)
                .await;
            close(peer.socket());
        });
    }

    /// Removes an ended connection from the directory. If the connection has positions to save, it
    /// stays there until they are stored, so that the client's next connection waits for them.
    fn leave_directory(&self) {
        let directory = self.realtime.directory.clone();
        let Some(peer) = directory.get(&self.socket) else {
            return;
        };

        let saved_positions = &self.realtime.subscription_services.positions;
        saved_positions.save_after_loss(&self.socket, &self.sent_positions(), move || {
            directory.remove(peer.socket())
        });
    }
}

fn metric_label(request: &ClientRequest<'_>) -> &'static str {
    match request {
        ClientRequest::Ping => "ping",
        ClientRequest::Subscribe { .. } => "subscribe",
        ClientRequest::Unsubscribe { .. } => "unsubscribe",
        ClientRequest::Publish { .. } => "publish",
        ClientRequest::Send { .. } => "send",
        ClientRequest::AskQuestion(_) | ClientRequest::GetQuestion(_) => "intervention",
        ClientRequest::AnswerQuestion { .. } => "intervention_reply",
        ClientRequest::UpdateDelivery(..) | ClientRequest::Acknowledge(_) => "delivery",
    }
}

impl Drop for PeerConnection {
    fn drop(&mut self) {
        self.socket.context.metrics.sockets.dec();
    }
}

impl PeerHandle for PeerConnection {
    fn socket(&self) -> &PeerSocket {
        &self.socket
    }

    fn agent(&self) -> Option<AgentId> {
        self.bridge.as_ref()?.agent()
    }

    fn match_patterns(&self, channel: &str) -> Option<bool> {
        self.subscriptions.lock().match_patterns(channel)
    }

    fn subscriptions_without_recovery(&self) -> Vec<String> {
        let has_history = |channel: &str| self.meter.features(channel).history.is_some();
        self.subscriptions
            .lock()
            .names_without_recovery(has_history)
    }

    fn find_sent_position(&self, key: SubscriptionKey) -> Option<SentPosition> {
        let in_room = self.subscriptions.lock().find_sent_position(key);
        in_room.or_else(|| self.bridge.as_ref()?.find_sent_position(key))
    }
}

impl ExpiringConnection for PeerConnection {
    fn expire(&self) {
        self.save_positions_then(|socket| {
            socket.close(
                CloseCode::TokenExpired,
                "the token is about to expire. Reconnect with a new token",
            );
        });
    }
}

impl ClientConnection for PeerConnection {
    fn describe(&self) -> ConnectionDescription {
        let topics = self.subscriptions.lock().names();
        ConnectionDescription {
            protocol: "v1",
            app: Some(self.socket.app()),
            peer: Some(self.socket.grant.peer.to_string()),
            topics,
            queued_bytes: self.socket.sink.queued_bytes(),
        }
    }

    /// Closes the connection at an operator's request. This bypasses `end`, because `end` would
    /// tell the client that its token is invalid.
    fn disconnect(&self, reason: &str) {
        let reason = reason.to_owned();
        self.save_positions_then(move |socket| socket.close(CloseCode::Disconnected, &reason));
    }

    fn end(&self, code: CloseCode, reason: &str) {
        match code {
            CloseCode::Restart => self.save_positions_then(|socket| {
                socket.write(&frame::going_away(RETRY_AFTER_MS));
                socket.close(CloseCode::Disconnected, "the node is shutting down");
            }),
            // The connection is still registering. The registry closes it at this point if it
            // cannot rule out that the credential was revoked since authentication. That does not
            // prove that the token is invalid, so do not report it as such. The code `Disconnected`
            // makes the client reconnect and authenticate again.
            CloseCode::Disconnected if self.registration.get().is_none() => {
                self.socket.close(code, reason)
            }
            CloseCode::Disconnected => self.socket.close(CloseCode::InvalidToken, reason),
            other => self.socket.close(other, reason),
        }
    }

    /// Also asks the client to confirm its latest messages. The node calls this method once a
    /// second, which costs far less than a ping after each message.
    fn end_if_idle(&self, now_ms: u64) {
        let socket = &self.socket;
        let timeout_ms = socket.context.limits.socket_idle_timeout_ms;
        if socket.liveness.is_idle(&socket.sink, now_ms, timeout_ms) {
            return socket.close(CloseCode::ProtocolError, "idle timeout");
        }

        // Reading the positions locks every room, and a connection without traffic has received
        // nothing new to confirm.
        if socket.liveness.take_new_traffic(&socket.sink) {
            request_confirmation(socket, self.sent_positions());
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for PeerConnection {
    fn sink(&self) -> &Arc<Sink> {
        &self.socket.sink
    }

    fn liveness(&self) -> &PeerLiveness {
        &self.socket.liveness
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: FRAME_BYTES_MAX,
            fragments_max: self.socket.context.limits.message_fragments_max,
        }
    }

    /// Reading pauses while too much output is waiting for the client.
    fn may_read(&self) -> bool {
        self.socket.sink.backlog() <= self.socket.context.limits.outbound_queue_bytes_max
    }

    fn on_bytes_received(&self) {
        let now_ms = self.socket.context.environment.monotonic_ms();
        self.socket.liveness.record_activity(now_ms);

        if let Some(bridge) = &self.bridge {
            for socket in bridge.sockets() {
                socket.record_activity();
            }
        }
    }

    fn handle_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(text);
        Ok(())
    }

    /// Handles a binary frame like a text frame, because some clients send JSON in binary frames.
    fn handle_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        self.receive(std::str::from_utf8(data).unwrap_or_default());
        Ok(())
    }

    /// A client that leaves on purpose starts anew the next time, so its positions are not saved.
    fn on_peer_close(&self, code: Option<u16>, _reason: &str) {
        let is_deliberate = code.is_none_or(|code| DELIBERATE_CLOSE_CODES.contains(&code));
        if is_deliberate && self.socket.is_open() && !self.socket.sink.is_closed() {
            for position in self.sent_positions() {
                position.point.end();
            }
        }
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.socket.close(code, reason);
    }

    fn finish(&self) {
        let socket = &self.socket;
        socket.context.metrics.count_close(socket.sink.close_code());
        socket.stop_reading();
        socket.sink.kill();

        self.leave_directory();
        self.realtime.expiries.remove(socket);
        if let Some(bridge) = &self.bridge {
            for phoenix_socket in bridge.sockets() {
                phoenix_socket.finish();
            }
        }

        socket.discard_deferred_messages();
        let subscriptions = self.subscriptions.lock().take_all();
        // Dropping the subscriptions leaves their rooms, which must happen outside the lock.
        drop(subscriptions);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every idle connection holds this struct, so it should not grow unnoticed.
    #[test]
    fn an_idle_connection_stays_small() {
        assert!(
            size_of::<PeerConnection>() <= 312,
            "{}",
            size_of::<PeerConnection>()
        );
    }
}
