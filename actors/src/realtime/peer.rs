//! One connection of a peer.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::ids::{AppId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::rate_limiter::{Rate, TokenBucket};
use muster_protocol::realtime::FRAME_BYTES_MAX;
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::frame;
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{self, ClientRequest, Request};
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_protocol::wire::websocket::{CloseCode, encoder};
use parking_lot::Mutex;
use serde_json::value::RawValue;

use super::Realtime;
use super::bridge::Bridge;
use super::keys::key_principal;
use super::publishing::{Outcome, PeerMessage, Publish};
use super::subscriptions::{Channels, Due};
use super::usage::Meter;
use crate::connections::handler::SocketHandler;
use crate::connections::{Connection, Description, Place, Registered};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Sink};

/// Frame rate limit per connection, unless the app overrides it.
pub const RATE: Rate = Rate::per_second(100, 200);
/// Reconnect delay suggested to clients when the node shuts down.
const RETRY_AFTER_MS: u64 = 1_000;

/// Every connection holds one for life, so what few need is boxed.
pub struct Peer {
    pub(super) realtime: Arc<Realtime>,
    /// Connection id, unique across the cluster.
    pub(super) id: u64,
    pub(super) grant: Grant,
    pub sink: Arc<Sink>,
    pub life: PeerLiveness,
    pub(super) channels: Mutex<Channels>,
    rate: Rate,
    bucket: Mutex<TokenBucket>,
    pub(super) meter: Arc<Meter>,
    is_over: AtomicBool,
    registered: OnceLock<Registered>,
    /// Counts towards the app's connection limit.
    _place: Place,
    /// Set if the app is bound to agents.
    pub(super) bridge: Option<Box<Bridge>>,
    pub(super) myself: Weak<Self>,
}

/// What the handshake has established about a peer.
pub struct Admission {
    pub grant: Grant,
    /// The value of `Connections::ends` when the key was checked.
    pub as_of: u64,
    /// The owner of its app.
    pub owner: UserId,
    pub address: IpAddr,
    /// Rate limit for incoming frames.
    pub rate: Rate,
    /// The slot reserved under the app's connection limit.
    pub place: Place,
    /// The peer's identity outside its app, if the app is bound to agents.
    pub principal: Option<Principal>,
    /// Token metadata, sent to the token's holder.
    pub metadata: Option<Json>,
}

impl Peer {
    /// Registers a new connection and sends the welcome frame once all nodes know of it.
    pub async fn start(
        realtime: Arc<Realtime>,
        admission: Admission,
        sink: Arc<Sink>,
    ) -> Arc<Self> {
        let Admission {
            grant,
            as_of,
            owner,
            address,
            rate,
            place,
            principal,
            metadata,
        } = admission;

        let now_ms = realtime.context.environment.monotonic_ms();
        // 0 means no connection.
        let id = u64::from_be_bytes(realtime.context.environment.random()).max(1);
        let peer = Arc::new_cyclic(|myself| Self {
            id,
            sink,
            life: PeerLiveness::new(now_ms),
            channels: Mutex::default(),
            bucket: Mutex::new(TokenBucket::new(rate, now_ms)),
            rate,
            meter: realtime.meters.of(grant.key.app),
            is_over: AtomicBool::new(false),
            registered: OnceLock::new(),
            _place: place,
            bridge: principal.map(|principal| Box::new(Bridge::new(principal))),
            myself: myself.clone(),
            realtime,
            grant,
        });

        // Hold direct messages until the welcome frame is written.
        let greeted = Due::new(&peer);
        peer.register(as_of, owner, address).await;
        let now = peer.realtime.context.environment.now();
        let welcome = frame::welcome(
            &peer.grant.peer,
            peer.grant.expires_at(),
            now,
            metadata.as_ref(),
        );

        peer.write(welcome.as_bytes());
        drop(greeted);
        peer.send_open_questions();
        if let Some(agent) = peer.agent() {
            peer.begin_as_agent(agent);
        }
        peer
    }

    async fn register(self: &Arc<Self>, as_of: u64, owner: UserId, address: IpAddr) {
        let realtime = &self.realtime;
        self.realtime.context.metrics.sockets.inc();
        realtime.directory.add(self);
        realtime.expiries.add(self);

        // The connection is registered under its key, so that revoking the key closes the
        // connection.
        let principal = Principal {
            address: Some(address),
            ..key_principal(&self.grant.key, owner, as_of)
        };
        let weak: Weak<dyn Connection> = self.myself.clone();
        let _once = self
            .registered
            .set(self.realtime.core.connections.register(&principal, weak));
        if !self.realtime.context.cluster.is_alone() {
            realtime.directory.listen(self).await;
        }
    }

    #[must_use]
    pub fn app(&self) -> AppId {
        self.grant.key.app
    }

    /// Handles one incoming frame.
    pub fn receive(self: &Arc<Self>, text: &str) {
        if self.is_over.load(Ordering::Relaxed) {
            return;
        }

        let now_ms = self.realtime.context.environment.monotonic_ms();
        let Request { id, asked } =
            request::read(text, self.realtime.context.limits.json_depth_max);
        let is_free = match &asked {
            Ok(ClientRequest::Settle(delivery, _)) => self.is_free_answer(*delivery),
            Ok(ClientRequest::Answer { .. }) => self.take_free_reply(),
            _ => false,
        };
        if !is_free && self.bucket.lock().take(self.rate, 1, now_ms).is_err() {
            self.close(
                CloseCode::TooManyMessages,
                "too many messages per second. Send fewer, or ask the app's owner to raise the limit",
            );
            return;
        }

        let id = id.map(RawValue::get);
        let (kind, done) = match asked {
            Ok(ClientRequest::Ping) => {
                self.write(frame::PONG);
                ("ping", Ok(()))
            }
            Ok(ClientRequest::Subscribe {
                channel,
                with_metadata,
                wishes,
            }) => (
                "subscribe",
                self.subscribe(channel.into(), with_metadata, wishes, id),
            ),
            Ok(ClientRequest::Unsubscribe { channel }) => {
                self.unsubscribe(&channel);
                self.acknowledge(id);
                ("unsubscribe", Ok(()))
            }
            Ok(ClientRequest::Publish { channel, data, key }) => (
                "publish",
                self.publish(&channel, &Json::from_raw(data), key.as_deref(), id),
            ),
            Ok(ClientRequest::Ask(question)) => ("intervention", self.ask_person(*question, id)),
            Ok(ClientRequest::Look(question)) => {
                self.look_at_question(question, id);
                ("intervention", Ok(()))
            }
            Ok(ClientRequest::Answer {
                id: question,
                answer,
            }) => {
                self.answer_question(question, Json::from_raw(answer), id);
                ("intervention_reply", Ok(()))
            }
            Ok(ClientRequest::Settle(delivery, act)) => {
                self.settle(delivery, act, id);
                ("delivery", Ok(()))
            }
            Ok(ClientRequest::Send { to, data }) => {
                ("send", self.send(&to, &Json::from_raw(data), id))
            }
            Err(problem) => ("refused", Err(problem)),
        };

        self.realtime
            .context
            .metrics
            .messages_received
            .get_or_create(&[("kind", kind)])
            .inc();

        if let Err(problem) = done {
            self.refuse(problem, id);
        }
    }

    pub(super) fn refuse(&self, problem: Problem, request: Option<&str>) {
        self.write(&frame::error(problem, request));
    }

    fn outgoing<'a>(&'a self, data: &'a Json) -> PeerMessage<'a> {
        PeerMessage {
            by: self.id,
            from: &self.grant.peer,
            metadata: self.grant.metadata(),
            data,
        }
    }

    /// Publishes and replies. On a channel with history, the reply waits until the message is
    /// stored.
    fn publish(
        &self,
        name: &str,
        data: &Json,
        key: Option<&str>,
        request: Option<&str>,
    ) -> Result<(), Problem> {
        let (channel, _) = self.meter.resolve(name)?;
        if let Some((_, topic)) = self.topic_of(channel)? {
            self.grant.may_on(Action::Publish, channel)?;
            self.meter.check()?;
            return self.emit_chunk(&topic, data, key, request);
        }

        let later = || {
            let peer = self.myself.clone();
            let request = request.map(Box::<str>::from);
            move |outcome: Outcome| match (peer.upgrade(), outcome, request.as_deref()) {
                (Some(peer), Ok(Some(stored)), Some(request)) => {
                    let ack = frame::published(request, &stored.kept());
                    // Batched with the connection's other output.
                    peer.sink.write_soon(|out| out.extend_from_slice(&ack));
                }
                (Some(peer), Ok(_), request) => peer.acknowledge(request),
                (Some(peer), Err(problem), request) => peer.refuse(problem, request),
                (None, ..) => {}
            }
        };

        let publish = Publish {
            grant: &self.grant,
            name,
            message: self.outgoing(data),
            key,
        };
        if self
            .realtime
            .publisher
            .publish(&self.meter, publish, later)?
        {
            self.acknowledge(request);
        }

        Ok(())
    }

    fn send(&self, to: &str, data: &Json, request: Option<&str>) -> Result<(), Problem> {
        self.grant.may(Action::Send)?;
        self.meter.check()?;
        let message = self.outgoing(data).encode(None);
        let message = request
            .map(|request| frame::with_request(&message, request))
            .unwrap_or(message);
        if self.realtime.directory.send(self.app(), to, &message) {
            self.meter.count();
            self.acknowledge(request);
        } else {
            // The recipient may be an agent that is offline or uses another protocol.
            let agent = agent_of(to)
                .filter(|_| self.meter.is_bound())
                .ok_or(Problem::PeerNotFound)?;
            self.write_to_agent(agent, data, request)?;
        }

        Ok(())
    }

    /// Sends an ack if the request had a `requestId`.
    pub(super) fn acknowledge(&self, request: Option<&str>) {
        if let Some(request) = request {
            self.write(&frame::ack(request));
        }
    }

    pub(super) fn write(&self, text: &[u8]) {
        self.sink.write(Class::Control, &[encoder::text(text)]);
    }

    /// Writes a direct message, after any pending member list that introduces its sender.
    pub(super) fn write_direct(&self, frame: &Bytes) {
        // Under the lock, so that nothing overtakes held frames.
        let mut channels = self.channels.lock();
        channels
            .hold(frame)
            .iter()
            .for_each(|frame| self.broadcast(frame));
    }

    /// Closes the connection because its token is about to expire.
    pub(super) fn expire(&self) {
        self.save_positions(|peer| {
            peer.close(
                CloseCode::TokenExpired,
                "the token is about to expire. Reconnect with a new token",
            )
        });
    }

    /// Stops reading frames. Returns `false` if the connection was closing already.
    pub(super) fn stop_reading(&self) -> bool {
        !self.is_over.swap(true, Ordering::Relaxed)
    }

    /// `false` once the connection is closing.
    pub(super) fn is_there(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.realtime.context.metrics.sockets.dec();
    }
}

impl Connection for Peer {
    fn describe(&self) -> Description {
        let topics = self
            .channels
            .lock()
            .list
            .iter()
            .map(|subscribed| subscribed.name.to_string())
            .collect();

        Description {
            protocol: "v1",
            app: Some(self.app()),
            peer: Some(self.grant.peer.to_string()),
            topics,
            queued_bytes: self.sink.queued_bytes(),
        }
    }

    /// Avoids `end`, which would tell the client that its token is invalid.
    fn disconnect(&self, reason: &str) {
        let reason = reason.to_owned();
        self.save_positions(move |peer| peer.close(CloseCode::Disconnected, &reason));
    }

    fn end(&self, code: CloseCode, reason: &str) {
        match code {
            CloseCode::Restart => self.save_positions(|peer| {
                peer.write(&frame::going_away(RETRY_AFTER_MS));
                peer.close(CloseCode::Disconnected, "the node is shutting down");
            }),
            // The credential ended during registration, or too many others did to tell. Clients
            // reconnect after this code and authenticate again.
            CloseCode::Disconnected if self.registered.get().is_none() => self.close(code, reason),
            CloseCode::Disconnected => self.close(CloseCode::InvalidToken, reason),
            other => self.close(other, reason),
        }
    }

    fn end_if_idle(&self, now_ms: u64) {
        if self.life.is_idle(
            &self.sink,
            now_ms,
            self.realtime.context.limits.socket_idle_timeout_ms,
        ) {
            self.close(CloseCode::ProtocolError, "idle timeout");
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for Peer {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: FRAME_BYTES_MAX,
            fragments_max: self.realtime.context.limits.message_fragments_max,
        }
    }

    /// Backpressure: `false` while the outbound backlog exceeds its limit.
    fn may_read(&self) -> bool {
        self.sink.backlog() <= self.realtime.context.limits.outbound_queue_bytes_max
    }

    fn heard(&self) {
        self.life
            .heard(self.realtime.context.environment.monotonic_ms());
        self.inner_sockets().for_each(|socket| socket.heard());
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(text);
        Ok(())
    }

    /// Some clients send JSON as bytes.
    fn take_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        self.receive(std::str::from_utf8(data).unwrap_or_default());
        Ok(())
    }

    fn close(&self, code: CloseCode, reason: &str) {
        self.is_over.store(true, Ordering::Relaxed);
        self.sink.close(code, reason);
    }

    fn finish(&self) {
        self.realtime
            .context
            .metrics
            .count_close(self.sink.close_code());
        self.is_over.store(true, Ordering::Relaxed);
        self.sink.kill();

        let realtime = &self.realtime;
        realtime.directory.remove(self);
        realtime.expiries.remove(self);
        for socket in self.inner_sockets() {
            socket.finish();
        }

        let channels = self.channels.lock().end();
        // Dropped outside the lock.
        drop(channels);
    }
}
