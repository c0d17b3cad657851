//! One connection of a peer.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::{AppId, CredentialId, UserId};
use muster_protocol::base::json::Json;
use muster_protocol::limits::rate_limiter::{Rate, TokenBucket};
use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::realtime::app::Action;
use muster_protocol::realtime::bridge::agent_of;
use muster_protocol::realtime::frame::{self, Said};
use muster_protocol::realtime::grant::Grant;
use muster_protocol::realtime::problem::Problem;
use muster_protocol::realtime::request::{self, Asked, Request};
use muster_protocol::wire::websocket::{CloseCode, encoder};
use parking_lot::Mutex;
use serde_json::value::RawValue;

use super::bridge::Bridge;
use super::publishing::{Outcome, Publish};
use super::subscriptions::{Channels, Due};
use super::usage::Meter;
use super::{DIRECT, FRAME, PeerMessage, Realtime, peer_topic};
use crate::connections::{Connection, Description, Place, Registered};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Sink};
use crate::pubsub::Listener;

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
    pub(super) sink: Arc<Sink>,
    pub(super) life: PeerLiveness,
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

pub struct PeerParts {
    pub realtime: Arc<Realtime>,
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
    pub sink: Arc<Sink>,
}

/// Receives direct messages sent to the peer from other nodes.
struct Away(Weak<Peer>);

impl Listener for Away {
    fn hear(&self, event: &str, payload: &Json) {
        let Some(peer) = self.0.upgrade() else { return };
        match event {
            DIRECT => {
                let mut frame = Vec::with_capacity(payload.as_bytes().len());
                if let Some(said) = Said::read(payload) {
                    said.direct(&mut frame);
                    peer.tell(&encoder::text(&frame));
                }
            }
            FRAME => peer.tell_question(&encoder::text(payload.as_bytes())),
            _ => {}
        }
    }
}

impl Peer {
    /// Registers a new connection and sends the welcome frame once all nodes know of it.
    pub async fn start(parts: PeerParts, metadata: Option<Json>) -> Arc<Self> {
        let PeerParts { realtime, grant, as_of, owner, address, rate, place, principal, sink } = parts;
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
        let welcome = frame::welcome(&peer.grant.peer, peer.grant.expires_at(), now, metadata.as_ref());
        peer.write(welcome.as_bytes());
        drop(greeted);
        peer.hear_questions();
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
        // Registered under its key, so that revoking the key closes it.
        let principal = Principal {
            credential: CredentialId::from_bytes(*self.grant.key.id.as_bytes()),
            kind: CredentialKind::Session,
            agent: None,
            user: Some(owner),
            address: Some(address),
            scopes: Scopes::ALL,
            expires_at: None,
            as_of,
            tenant: Tenant::User(owner),
        };
        let weak: Weak<dyn Connection> = self.myself.clone();
        let _once = self.registered.set(self.realtime.core.connections.register(&principal, weak));
        if !self.realtime.context.cluster.is_alone() {
            let away = Arc::new(Away(self.myself.clone()));
            let topic = peer_topic(self.app(), &self.grant.peer);
            realtime.directory.hold(self, realtime.context.pubsub.listen(topic, self.id, away).await);
        }
    }

    #[must_use]
    pub fn app(&self) -> AppId {
        self.grant.key.app
    }

    #[must_use]
    pub fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    #[must_use]
    pub fn life(&self) -> &PeerLiveness {
        &self.life
    }

    #[must_use]
    pub fn limits(&self) -> &Limits {
        &self.realtime.context.limits
    }

    /// Records inbound activity for the idle timeout.
    pub fn heard(&self) {
        self.life.heard(self.realtime.context.environment.monotonic_ms());
        self.inner_sockets().for_each(|socket| socket.heard());
    }

    /// Backpressure: `false` while the outbound backlog exceeds its limit.
    #[must_use]
    pub fn may_read(&self) -> bool {
        self.sink.backlog() <= self.realtime.context.limits.outbound_queue_bytes_max
    }

    /// Handles one incoming frame.
    pub fn receive(self: &Arc<Self>, text: &str) {
        if self.is_over.load(Ordering::Relaxed) {
            return;
        }
        let now_ms = self.realtime.context.environment.monotonic_ms();
        let Request { id, asked } = request::read(text, self.realtime.context.limits.json_depth_max);
        let is_free = match &asked {
            Ok(Asked::Settle(delivery, _)) => self.is_free_answer(*delivery),
            Ok(Asked::Answer { .. }) => self.take_free_reply(),
            _ => false,
        };
        if !is_free && self.bucket.lock().take(self.rate, 1, now_ms).is_err() {
            self.close(
                CloseCode::TooManyMessages,
                "too many messages a second; the app's owner can raise the rate",
            );
            return;
        }
        let id = id.map(RawValue::get);
        let (kind, done) = match asked {
            Ok(Asked::Ping) => {
                self.write(frame::PONG);
                ("ping", Ok(()))
            }
            Ok(Asked::Subscribe { channel, with_metadata, wishes }) => {
                ("subscribe", self.subscribe(channel.into(), with_metadata, wishes, id))
            }
            Ok(Asked::Unsubscribe { channel }) => {
                self.unsubscribe(&channel);
                self.acknowledge(id);
                ("unsubscribe", Ok(()))
            }
            Ok(Asked::Publish { channel, data, key }) => {
                ("publish", self.publish(&channel, &Json::from_raw(data), key.as_deref(), id))
            }
            Ok(Asked::Ask(question)) => ("intervention", self.ask_person(*question, id)),
            Ok(Asked::Look(question)) => {
                self.look_at_question(question, id);
                ("intervention", Ok(()))
            }
            Ok(Asked::Answer { id: question, answer }) => {
                self.answer_question(question, Json::from_raw(answer), id);
                ("intervention_reply", Ok(()))
            }
            Ok(Asked::Settle(delivery, act)) => {
                self.settle(delivery, act, id);
                ("delivery", Ok(()))
            }
            Ok(Asked::Send { to, data }) => ("send", self.send(&to, &Json::from_raw(data), id)),
            Err(problem) => ("refused", Err(problem)),
        };
        self.realtime.context.metrics.messages_received.get_or_create(&[("kind", kind)]).inc();
        if let Err(problem) = done {
            self.refuse(problem, id);
        }
    }

    pub(super) fn refuse(&self, problem: Problem, request: Option<&str>) {
        self.write(&frame::error(problem, request));
    }

    fn outgoing<'a>(&'a self, data: &'a Json) -> PeerMessage<'a> {
        PeerMessage { by: self.id, from: &self.grant.peer, metadata: self.grant.metadata(), data }
    }

    /// Publishes and replies. On a channel with history, the reply waits until the message is stored.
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
            let (peer, request) = (self.myself.clone(), request.map(Box::<str>::from));
            move |outcome: Outcome| match (peer.upgrade(), outcome, request.as_deref()) {
                (Some(peer), Ok(Some(stored)), Some(request)) => {
                    peer.write_soon(&frame::published(request, &stored.kept()))
                }
                (Some(peer), Ok(_), request) => peer.acknowledge(request),
                (Some(peer), Err(problem), request) => peer.refuse(problem, request),
                (None, ..) => {}
            }
        };
        let publish = Publish { grant: &self.grant, name, message: self.outgoing(data), key };
        if self.realtime.publish(&self.meter, publish, later)? {
            self.acknowledge(request);
        }
        Ok(())
    }

    fn send(&self, to: &str, data: &Json, request: Option<&str>) -> Result<(), Problem> {
        self.grant.may(Action::Send)?;
        self.meter.check()?;
        if self.realtime.send(self.app(), to, self.outgoing(data), request) {
            self.meter.count();
            self.acknowledge(request);
        } else {
            // The recipient may be an agent that is offline or uses another protocol.
            let agent = agent_of(to).filter(|_| self.meter.is_bound()).ok_or(Problem::PeerNotFound)?;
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

    /// Like `write`, but batched with the connection's other output.
    fn write_soon(&self, text: &[u8]) {
        self.sink.write_soon(|out| out.extend_from_slice(text));
    }

    /// Writes a direct message, after any pending member list that introduces its sender.
    pub(super) fn tell(&self, frame: &Bytes) {
        // Under the lock, so that nothing overtakes held frames.
        let mut channels = self.channels.lock();
        channels.hold(frame).iter().for_each(|frame| self.broadcast(frame));
    }

    pub fn close(&self, code: CloseCode, reason: &str) {
        self.is_over.store(true, Ordering::Relaxed);
        self.sink.close(code, reason);
    }

    /// Closes the connection because its token is about to expire.
    pub(super) fn expire(&self) {
        self.save_positions(|peer| peer.close(CloseCode::TokenExpired, "the token expires"));
    }

    /// Stops reading frames. Returns `false` if the connection was closing already.
    pub(super) fn stop_reading(&self) -> bool {
        !self.is_over.swap(true, Ordering::Relaxed)
    }

    /// `false` once the connection is closing.
    pub(super) fn is_there(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }

    /// Closes the connection at the app's request.
    pub(super) fn remove(&self) {
        self.close(CloseCode::Removed, "disconnected by the app");
    }

    /// Cleans up after the connection has closed.
    pub fn finish(&self) {
        self.realtime.context.metrics.count_close(self.sink.close_code());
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

impl Drop for Peer {
    fn drop(&mut self) {
        self.realtime.context.metrics.sockets.dec();
    }
}

impl Connection for Peer {
    fn describe(&self) -> Description {
        let topics = self.channels.lock().names();
        Description {
            protocol: "v1",
            app: Some(self.app()),
            peer: Some(self.grant.peer.to_string()),
            topics,
            queued_bytes: self.sink.queued_bytes(),
        }
    }

    /// Not through `end`, which would tell the client that its token is invalid.
    fn disconnect(&self, reason: &str) {
        let reason = reason.to_owned();
        self.save_positions(move |peer| peer.close(CloseCode::Disconnected, &reason));
    }

    fn end(&self, code: CloseCode, reason: &str) {
        match code {
            CloseCode::Restart => self.save_positions(|peer| {
                peer.write(&frame::going_away(RETRY_AFTER_MS));
                peer.close(CloseCode::Disconnected, "the node is going away");
            }),
            // The credential ended during registration, or too many others did to tell. Clients reconnect after this
            // code and authenticate again.
            CloseCode::Disconnected if self.registered.get().is_none() => self.close(code, reason),
            CloseCode::Disconnected => self.close(CloseCode::InvalidToken, reason),
            other => self.close(other, reason),
        }
    }

    fn end_if_idle(&self, now_ms: u64) {
        if self.life.is_idle(&self.sink, now_ms, self.realtime.context.limits.socket_idle_timeout_ms) {
            self.close(CloseCode::ProtocolError, "idle timeout");
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}
