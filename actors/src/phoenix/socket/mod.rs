//! A connection that speaks the Phoenix Channels protocol. Each topic that the client has joined
//! handles its messages in order.
//!
//! The connection's event loop, in the `node` crate, passes each message to
//! [`PhoenixSocket::receive`], which routes it with the I/O-free [`JoinedTopics`]. Heartbeats and
//! invalid messages get an immediate reply, and all other messages go to their join. A join runs as
//! an actor only while its handler is waiting for something. The socket's own actor supervises
//! those actors. A crash of one join is reported to the client and does not affect other joins.
//!
//! The *session* is the table of the connection's joins.

mod actor;
mod handler;
pub(crate) mod in_process;
mod join;
mod join_cost;
mod throttle;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use muster_protocol::agents::account::Principal;
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::{Json, has_lone_surrogates};
use muster_protocol::limit;
use muster_protocol::limits::Tenant;
use muster_protocol::limits::rate_limiter::TokenBucket;
use muster_protocol::queues::request::WorkerProcess;
use muster_protocol::wire::phoenix::encode::{self, ReplyStatus};
use muster_protocol::wire::phoenix::session::{JoinedTopics, MessageRoute, TopicJoin};
use muster_protocol::wire::phoenix::{InboundMessage, InboundPayload, Ref, SerializerVersion};
use muster_protocol::wire::topic;
use muster_protocol::wire::topic::{Mount, Topic};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use smol_str::SmolStr;

use self::actor::RunningActors;
use self::join::{JoinActor, JoinMessage};
use self::join_cost::JoinHistory;
use self::throttle::Throttle;
use super::channels::EndingEvent;
use crate::connections::{
    ClientConnection, ConnectionDescription, ConnectionRegistration, SocketReservation,
};
use crate::egress::liveness::PeerLiveness;
use crate::egress::subscriber::{JoinOwner, JoinRefs, reply_frame};
use crate::egress::{Sink, SubscriberHandle, SubscriberId, WriteClass};
use crate::runtime::fair_semaphore::FairPermit;
use crate::services::Core;
use crate::services::endings::EndingTarget;
use crate::tasks::access::TaskRequester;

/// One connection that speaks Phoenix.
pub struct PhoenixSocket {
    pub core: Arc<Core>,
    pub mount: Mount,
    pub principal: Principal,
    version: SerializerVersion,
    sink: Arc<Sink>,
    session: Mutex<JoinedTopics<Arc<JoinActor>>>,
    /// The topics that this socket has asked to join. The history decides whether a later join
    /// counts against the rate limit. It is kept only for sockets on the main WebSocket endpoint,
    /// and is `None` for all others.
    join_history: Mutex<Option<Box<JoinHistory>>>,
    /// The rate limit for all messages on this socket.
    message_rate_limit: Mutex<TokenBucket>,
    /// The number of messages that are being handled or are queued for a join.
    in_flight: AtomicUsize,
    /// The memory reserved for the large message that is being received.
    next_memory_permit: Mutex<Option<Box<FairPermit<Tenant>>>>,
    liveness: Arc<PeerLiveness>,
    /// A worker can ask for a shorter idle timeout than usual. This is that timeout, or `u64::MAX`
    /// if none was requested.
    silence_max_ms: AtomicU64,
    worker_process: Mutex<Option<Arc<WorkerProcess>>>,
    throttle: Throttle,
    running_actors: Mutex<RunningActors>,
    registration: OnceLock<ConnectionRegistration>,
    myself: std::sync::Weak<Self>,
}

pub struct SocketParts {
    pub core: Arc<Core>,
    pub mount: Mount,
    pub principal: Principal,
    /// The slot reserved under the credential's socket limit.
    pub reservation: SocketReservation,
    /// The Phoenix wire format version.
    pub version: SerializerVersion,
    pub sink: Arc<Sink>,
}

/// Counts one message against the socket's limit of requests in flight, until it is dropped.
pub struct InFlightPermit {
    socket: Arc<PhoenixSocket>,
    /// The memory that is reserved for the message, if it is large.
    _memory_permit: Option<Box<FairPermit<Tenant>>>,
}

impl Drop for InFlightPermit {
    fn drop(&mut self) {
        let max = self.socket.core.limits.requests_in_flight_per_socket_max;
        if self.socket.in_flight.fetch_sub(1, Ordering::Relaxed) == max {
            // The socket was at its limit of requests, so its event loop had stopped reading. Wake
            // the loop, because there is room again.
            self.socket.sink.wake();
        }
    }
}

/// What to do with an incoming message.
enum SocketAction {
    Heartbeat,
    Join(Topic),
    RefuseJoin,
    Push(Arc<JoinActor>),
    Leave(Arc<JoinActor>),
    LeaveUnjoined,
    /// The topic is unknown or has not been joined.
    Unmatched,
    /// The message belongs to an earlier join of its topic.
    Ignore,
}

static NEXT_SUBSCRIBER_ID: AtomicU64 = AtomicU64::new(1);

impl PhoenixSocket {
    /// Creates and registers a connection. No actor is started until a handler has to wait.
    #[must_use]
    pub fn start(parts: SocketParts) -> Arc<Self> {
        let SocketParts {
            core,
            mount,
            principal,
            reservation,
            version,
            sink,
        } = parts;
        let now_ms = core.environment.monotonic_ms();
        let socket = Arc::new_cyclic(|myself| Self {
            sink,
            session: Mutex::default(),
            join_history: Mutex::default(),
            message_rate_limit: Mutex::new(TokenBucket::new(
                principal.tenant.socket_message_rate(&core.limits).value,
                now_ms,
            )),
            in_flight: AtomicUsize::new(0),
            next_memory_permit: Mutex::default(),
            liveness: Arc::new(PeerLiveness::new(now_ms)),
            silence_max_ms: AtomicU64::new(u64::MAX),
            worker_process: Mutex::default(),
            throttle: Throttle::default(),
            running_actors: Mutex::default(),
            registration: OnceLock::new(),
            myself: myself.clone(),
            core,
            mount,
            principal,
            version,
        });

        let weak: std::sync::Weak<dyn ClientConnection> = socket.myself.clone();
        let registration = socket.core.connections.register_with_reservation(
            Some(reservation),
            &socket.principal,
            weak,
        );
        // The cell is still empty, so this cannot fail.
        let _ = socket.registration.set(registration);
        socket.core.metrics.sockets.inc();
        socket
    }

    pub fn set_worker_process(&self, process: WorkerProcess) {
        *self.worker_process.lock() = Some(Arc::new(process));
    }

    /// Shortens this socket's idle timeout. A hung worker stops sending heartbeats, so a shorter
    /// timeout closes its socket sooner. After that, the worker is assigned no more tasks.
    pub fn close_after_silence(&self, ms: u64) {
        self.silence_max_ms.store(ms, Ordering::Relaxed);
    }

    #[must_use]
    pub fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    /// The Phoenix wire format version.
    #[must_use]
    pub fn version(&self) -> SerializerVersion {
        self.version
    }

    #[must_use]
    pub fn liveness(&self) -> &Arc<PeerLiveness> {
        &self.liveness
    }

    /// Handles one incoming message.
    pub fn receive(&self, message: &InboundMessage<'_>) {
        self.liveness.record_message();
        match self.route(message) {
            SocketAction::Heartbeat => {
                self.core.metrics.heartbeats_received.inc();
                let refs = (&Ref::NULL, &message.reference);
                let topic = message.topic.as_deref();
                self.sink.write_soon(|out| {
                    encode::reply(out, self.version, refs, topic, ReplyStatus::Ok, b"{}")
                });
            }
            SocketAction::Join(topic) => {
                self.count_message("join");
                self.join(message, topic);
            }
            SocketAction::RefuseJoin => self.refuse(
                message,
                &limit!(self.core.limits, topics_per_socket_max)
                    .refusal(ErrorCode::TooManyChannels),
            ),
            SocketAction::Push(join) => self.push(message, &join),
            SocketAction::Leave(join) => {
                self.count_message("leave");
                let Some((socket, permit)) = self.start_request() else {
                    return;
                };
                let refs = (message.join_ref.clone(), message.reference.clone());
                if !join.send(&socket, JoinMessage::Leave { refs, permit }) {
                    self.reply_to_leave(refs_of(message), message.topic.as_deref());
                }
            }
            SocketAction::LeaveUnjoined => {
                self.count_message("leave");
                self.reply_to_leave(refs_of(message), message.topic.as_deref());
            }
            SocketAction::Unmatched => {
                self.count_message("unmatched");
                let refs = (&Ref::NULL, &message.reference);
                let name = message.topic.as_deref().unwrap_or_default();
                let explanation = match Topic::parse(self.mount, name) {
                    Some(_) => topic::NOT_JOINED.to_owned(),
                    None => topic::why_unmatched(self.mount, name),
                };
                let response = unmatched_topic_error(explanation).response();
                self.reply(
                    refs,
                    message.topic.as_deref(),
                    ReplyStatus::Error,
                    &response,
                );
            }
            SocketAction::Ignore => self.count_message("stale"),
        }
    }

    /// Replies to a leave for a topic that is not joined.
    fn reply_to_leave(&self, refs: (&Ref, &Ref), topic: Option<&str>) {
        self.reply(refs, topic, ReplyStatus::Ok, &Json::empty_object());
    }

    fn route(&self, message: &InboundMessage<'_>) -> SocketAction {
        let limits = &self.core.limits;
        let too_long = |name: &Option<std::borrow::Cow<'_, str>>, max| {
            name.as_ref().is_some_and(|name| name.len() > max)
        };
        if too_long(&message.topic, limits.topic_bytes_max)
            || too_long(&message.event, limits.event_bytes_max)
        {
            return SocketAction::Unmatched;
        }

        let mut session = self.session.lock();
        match session.route(message, limits.topics_per_socket_max) {
            MessageRoute::Heartbeat => SocketAction::Heartbeat,
            MessageRoute::Join => match message
                .topic
                .as_deref()
                .and_then(|name| Topic::parse(self.mount, name))
            {
                Some(topic) => SocketAction::Join(topic),
                None => SocketAction::Unmatched,
            },
            MessageRoute::TooManyJoins => {
                // The socket has too many joins. Make room by closing a join whose task has ended,
                // because such a join has nothing more to send.
                let finished_join = session
                    .iter()
                    .find(|join| join.handle.subscriber.is_finished());
                let Some(subscriber) = finished_join.map(|join| join.handle.subscriber.clone())
                else {
                    return SocketAction::RefuseJoin;
                };
                drop(session);
                subscriber.close();
                self.route(message)
            }
            MessageRoute::Push(join) => SocketAction::Push(join.clone()),
            MessageRoute::Leave(join) => {
                // The join is removed immediately, so that later messages see the topic as not
                // joined.
                let leaving = join.clone();
                session.remove(|join| join.subscriber.id() == leaving.subscriber.id());
                SocketAction::Leave(leaving)
            }
            MessageRoute::LeaveUnjoined => SocketAction::LeaveUnjoined,
            MessageRoute::Unmatched => SocketAction::Unmatched,
            MessageRoute::Stale => SocketAction::Ignore,
        }
    }

    fn push(&self, message: &InboundMessage<'_>, join: &Arc<JoinActor>) {
        self.core.metrics.pushes_received.inc();
        let Some((socket, permit)) = self.start_request() else {
            return;
        };

        let event = message.event.as_deref().unwrap_or_default();
        let rate_refusal = self.check_message_rate().err().map(Box::new);
        if let Some(refusal) = &rate_refusal
            && EndingEvent::parse(event).is_none()
        {
            join.subscriber
                .reply(&message.reference, ReplyStatus::Error, &refusal.response());
            return;
        }

        let push = JoinMessage::Push {
            event: event.into(),
            rate_refusal,
            payload: OwnedPayload::from(message.payload),
            reference: message.reference.clone(),
            permit,
        };

        // If the join has just ended, the message is dropped without a reply, like any other
        // message for an ended join.
        let _ = join.send(&socket, push);
    }

    /// Counts one more message as in flight. Returns `None` if the socket is being dropped.
    fn start_request(&self) -> Option<(Arc<Self>, InFlightPermit)> {
        let socket = self.myself.upgrade()?;
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let permit = InFlightPermit {
            socket: socket.clone(),
            _memory_permit: self.next_memory_permit.lock().take(),
        };
        Some((socket, permit))
    }

    /// Handles a request to join a topic. It checks the rate limits, registers the new join, and
    /// hands the request to that join. If the topic is already joined, the new join replaces the
    /// old one.
    fn join(&self, message: &InboundMessage<'_>, topic: Topic) {
        let name = SmolStr::from(message.topic.as_deref().unwrap_or_default());
        let cost = match self
            .check_message_rate()
            .and_then(|()| self.join_cost(&name, topic))
        {
            Ok(cost) => cost,
            Err(refusal) => {
                self.refuse(message, &refusal);
                return;
            }
        };

        let Some((socket, permit)) = self.start_request() else {
            return;
        };

        let mut session = self.session.lock();
        let old_join = session
            .iter()
            .find(|join| join.topic == name)
            .map(|join| join.handle.clone());
        let replaced_ref = old_join
            .as_ref()
            .map(|old_join| old_join.subscriber.push_ref().clone());
        let owner: std::sync::Weak<dyn JoinOwner> = self.myself.clone();
        // Most clients spell the topic in its canonical form. In that case, reuse `name` instead of
        // allocating another string.
        let canonical_name = match topic.name() {
            Some(canonical) if canonical != name => SmolStr::from(canonical),
            _ => name.clone(),
        };
        let subscriber = SubscriberHandle::new(
            NEXT_SUBSCRIBER_ID.fetch_add(1, Ordering::Relaxed),
            owner,
            self.sink.clone(),
            self.version,
            canonical_name,
            JoinRefs {
                join_ref: &message.join_ref,
                reference: &message.reference,
            },
            replaced_ref,
        );

        let subscriber = Arc::new(subscriber.with_client_topic(&name));
        let join = JoinActor::new(subscriber, self.core.metrics.clone());
        session.insert(name, message.join_ref.clone(), join.clone());

        // The lock can be released now that the join is in `session`. The join must be there before
        // it starts, because a join that fails removes itself from `session`.
        drop(session);
        let mut replaced_join = None;
        let mut online_hold = None;
        if let Some(old_join) = old_join {
            if matches!(topic, Topic::Agent(_) | Topic::Discovery) {
                online_hold = self
                    .principal
                    .agent
                    .and_then(|agent| self.core.online.hold(agent));
            }

            // Every join request must get a reply, so the new join waits until the old join has
            // sent its reply.
            match old_join.subscriber.when_join_replied() {
                Some(replied) => replaced_join = Some((old_join, replied)),
                None => end_join(&old_join),
            }
        }

        let payload = OwnedPayload::from(message.payload);
        let reference = message.reference.clone();
        join.send(
            &socket,
            JoinMessage::Join {
                topic,
                payload,
                reference,
                replaced_join,
                online_hold,
                cost,
                permit,
            },
        );
    }

    fn check_message_rate(&self) -> Result<(), Refusal> {
        let limit = self.principal.tenant.socket_message_rate(&self.core.limits);
        let now_ms = self.core.environment.monotonic_ms();
        self.message_rate_limit
            .lock()
            .take(limit.value, 1, now_ms)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Returns whether a push that is over a rate limit may run anyway, because it ends a task.
    pub(super) async fn is_first_ending(&self, target: Option<EndingTarget>) -> bool {
        let Some(target) = target else {
            return false;
        };
        let requester = TaskRequester::Account(&self.principal);
        self.core
            .is_first_ending(&self.principal, requester, target)
            .await
    }

    /// Takes a token from the agent's rate limit for joins on the main socket.
    ///
    /// # Errors
    /// Fails with `rate_limited` if no token is left.
    fn check_join_rate(&self) -> Result<(), Refusal> {
        let Some(agent) = self.principal.agent else {
            return Ok(());
        };
        let now_ms = self.core.environment.monotonic_ms();
        self.core
            .join_buckets
            .take(agent, now_ms)
            .map_err(|wait_ms| limit!(self.core.limits, joins_per_agent).exceeded(wait_ms))
    }

    fn refuse(&self, message: &InboundMessage<'_>, refusal: &Refusal) {
        self.count_message("refused");
        self.reply(
            refs_of(message),
            message.topic.as_deref(),
            ReplyStatus::Error,
            &refusal.response(),
        );
    }

    fn reply(&self, refs: (&Ref, &Ref), topic: Option<&str>, status: ReplyStatus, response: &Json) {
        let frame = reply_frame(self.version, refs, topic, status, response);
        self.sink.write(WriteClass::Control, &[frame]);
    }

    fn count_message(&self, kind: &'static str) {
        self.core
            .metrics
            .messages_received
            .get_or_create(&[("kind", kind)])
            .inc();
    }

    /// Removes a join from the session, if present.
    fn remove_join(&self, subscriber_id: SubscriberId) -> Option<TopicJoin<Arc<JoinActor>>> {
        self.session
            .lock()
            .remove(|join| join.subscriber.id() == subscriber_id)
    }

    pub fn close(&self, code: CloseCode, reason: &str) {
        self.sink.close(code, reason);
    }

    fn count_close(&self) {
        self.core.metrics.count_close(self.sink.close_code());
    }
}

/// Returns the error for a message to a topic that is unknown or not joined.
fn unmatched_topic_error(explanation: impl Into<String>) -> Refusal {
    Refusal::with_message(ErrorCode::UnmatchedTopic, explanation)
}

/// Returns the `join_ref` and `ref` that the reply to a message must echo.
fn refs_of<'a>(message: &'a InboundMessage<'_>) -> (&'a Ref, &'a Ref) {
    (&message.join_ref, &message.reference)
}

/// Ends a join without notifying the client. Its queued messages are still handled.
fn end_join(join: &JoinActor) {
    join.subscriber.close_silently();
    join.end();
}

impl Drop for PhoenixSocket {
    fn drop(&mut self) {
        if self.registration.get().is_some() {
            self.core.metrics.sockets.dec();
        }
    }
}

impl ClientConnection for PhoenixSocket {
    fn worker_process(&self) -> Option<Arc<WorkerProcess>> {
        self.worker_process.lock().clone()
    }

    fn describe(&self) -> ConnectionDescription {
        let topics = self
            .session
            .lock()
            .iter()
            .map(|join| join.topic.to_string())
            .collect();

        ConnectionDescription {
            topics,
            queued_bytes: self.sink.queued_bytes(),
            ..ConnectionDescription::new("phoenix")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        self.close(code, reason);
    }

    fn end_if_idle(&self, now_ms: u64) {
        let silent_ms = now_ms.saturating_sub(self.liveness.last_active_at_ms());
        let limits = &self.core.limits;
        // A worker can ask for a shorter timeout (`silence_max_ms`). That timeout applies only
        // while the node is reading from the socket. While reading is paused, the node cannot see
        // the worker's heartbeats.
        let is_reading =
            self.in_flight.load(Ordering::Relaxed) < limits.requests_in_flight_per_socket_max;
        let is_blocked = is_reading && silent_ms >= self.silence_max_ms.load(Ordering::Relaxed);
        if is_blocked || silent_ms >= limits.socket_idle_timeout_ms {
            self.close(CloseCode::ProtocolError, "idle timeout");
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl JoinOwner for PhoenixSocket {
    fn join_failed(&self, subscriber_id: SubscriberId) {
        if let Some(join) = self.remove_join(subscriber_id) {
            join.handle.end();
        }
    }
}

/// A copy of a message's payload, which outlives the read buffer.
#[derive(Clone, Debug)]
pub enum OwnedPayload {
    Json(Json),
    /// JSON that contained unpaired UTF-16 surrogates. The fields are the sanitised JSON and the
    /// original text.
    Sanitised(Json, Box<str>),
    /// Data of a binary push.
    Binary(Bytes),
}

impl From<InboundPayload<'_>> for OwnedPayload {
    fn from(payload: InboundPayload<'_>) -> Self {
        match payload {
            InboundPayload::Json(raw) => {
                let json = Json::from_raw(raw);
                let was_sanitised = json.as_str() != raw.get() && has_lone_surrogates(raw.get());
                if was_sanitised {
                    Self::Sanitised(json, raw.get().into())
                } else {
                    Self::Json(json)
                }
            }
            InboundPayload::Binary(data) => Self::Binary(Bytes::copy_from_slice(data)),
        }
    }
}

impl OwnedPayload {
    /// # Errors
    /// Fails if the payload is binary.
    pub fn json(&self) -> Result<&Json, Refusal> {
        match self {
            Self::Json(json) | Self::Sanitised(json, _) => Ok(json),
            Self::Binary(_) => Err(Refusal::invalid("this event requires a JSON payload")),
        }
    }

    /// Returns the original JSON text. Callers need it to reassemble surrogate pairs that were
    /// split across chunks.
    ///
    /// # Errors
    /// Fails if the payload is binary.
    pub fn original_text(&self) -> Result<&str, Refusal> {
        match self {
            Self::Sanitised(_, original) => Ok(original),
            other => other.json().map(Json::as_str),
        }
    }
}
