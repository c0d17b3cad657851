//! A connection that speaks the Phoenix Channels protocol. Each topic that the client has joined (a
//! *join*) handles its messages in order.
//!
//! The connection's event loop, in the `node` crate, passes each message to [`Socket::receive`],
//! which routes it with the I/O-free [`Session`]. Heartbeats and invalid messages get an immediate
//! reply, and all other messages go to their join. A join runs as an actor only while its handler
//! is waiting for something. The socket's own actor supervises those actors. A crash of one join is
//! reported to the client and does not affect other joins.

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
use muster_protocol::wire::phoenix::encode::{self, Status};
use muster_protocol::wire::phoenix::session::{Join, Route, Session};
use muster_protocol::wire::phoenix::{Inbound, Payload, Ref, Version};
use muster_protocol::wire::topic;
use muster_protocol::wire::topic::{Mount, Topic};
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use smol_str::SmolStr;

use self::actor::Awake;
use self::join::{JoinActor, JoinMessage};
use self::join_cost::AskedFor;
use self::throttle::Throttle;
use crate::connections::{Connection, Description, Place, Registered};
use crate::egress::liveness::PeerLiveness;
use crate::egress::outlet::{JoinOwner, JoinRefs, reply_frame};
use crate::egress::{Class, Outlet, OutletId, Sink};
use crate::runtime::shares::Share;
use crate::services::Core;

/// One connection that speaks Phoenix.
pub struct Socket {
    pub core: Arc<Core>,
    pub mount: Mount,
    pub principal: Principal,
    version: Version,
    sink: Arc<Sink>,
    session: Mutex<Session<Arc<JoinActor>>>,
    /// The joins requested so far, which decide what a join costs in rate limit tokens. Only the
    /// main socket endpoint allocates this.
    asked_for: Mutex<Option<Box<AskedFor>>>,
    /// The rate limit for all messages on this socket.
    bucket: Mutex<TokenBucket>,
    /// The number of messages that are being handled or are queued for a join.
    in_flight: AtomicUsize,
    /// The memory reserved for the large message that is being received.
    next_share: Mutex<Option<Box<Share<Tenant>>>>,
    life: Arc<PeerLiveness>,
    /// The shorter idle timeout that a worker has requested, or `u64::MAX`.
    silence_max_ms: AtomicU64,
    throttle: Throttle,
    awake: Mutex<Awake>,
    registered: OnceLock<Registered>,
    myself: std::sync::Weak<Self>,
}

pub struct SocketParts {
    pub core: Arc<Core>,
    pub mount: Mount,
    pub principal: Principal,
    /// The slot reserved under the credential's socket limit.
    pub place: Place,
    /// The Phoenix wire format version.
    pub version: Version,
    pub sink: Arc<Sink>,
}

/// Counts one message against the socket's limit of requests in flight, until it is dropped.
pub struct InFlight {
    socket: Arc<Socket>,
    /// The memory that is reserved for the message, if it is large.
    _memory_permit: Option<Box<Share<Tenant>>>,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let max = self.socket.core.limits.requests_in_flight_per_socket_max;
        if self.socket.in_flight.fetch_sub(1, Ordering::Relaxed) == max {
            // The event loop stopped reading at the limit, and can now continue.
            self.socket.sink.wake();
        }
    }
}

/// What to do with an incoming message.
enum Action {
    Heartbeat,
    Start(Topic),
    RefuseJoin,
    Push(Arc<JoinActor>),
    Leave(Arc<JoinActor>),
    LeaveUnjoined,
    /// The topic is unknown or has not been joined.
    Unmatched,
    /// The message belongs to an earlier join of its topic.
    Ignore,
}

static NEXT_OUTLET: AtomicU64 = AtomicU64::new(1);

impl Socket {
    /// Creates and registers a connection. No actor is started until a handler has to wait.
    #[must_use]
    pub fn start(parts: SocketParts) -> Arc<Self> {
        let SocketParts {
            core,
            mount,
            principal,
            place: reservation,
            version,
            sink,
        } = parts;
        let now_ms = core.environment.monotonic_ms();
        let socket = Arc::new_cyclic(|myself| Self {
            sink,
            session: Mutex::default(),
            asked_for: Mutex::default(),
            bucket: Mutex::new(TokenBucket::new(
                principal.tenant.socket_messages(&core.limits).value,
                now_ms,
            )),
            in_flight: AtomicUsize::new(0),
            next_share: Mutex::default(),
            life: Arc::new(PeerLiveness::new(now_ms)),
            silence_max_ms: AtomicU64::new(u64::MAX),
            throttle: Throttle::default(),
            awake: Mutex::default(),
            registered: OnceLock::new(),
            myself: myself.clone(),
            core,
            mount,
            principal,
            version,
        });

        let weak: std::sync::Weak<dyn Connection> = socket.myself.clone();
        let registration =
            socket
                .core
                .connections
                .register_in(Some(reservation), &socket.principal, weak);
        // The cell is still empty, so this cannot fail.
        let _ = socket.registered.set(registration);
        socket.core.metrics.sockets.inc();
        socket
    }

    /// Shortens this socket's idle timeout, so that a worker whose event loop is blocked gets no
    /// more tasks.
    pub fn close_after_silence(&self, ms: u64) {
        self.silence_max_ms.store(ms, Ordering::Relaxed);
    }

    #[must_use]
    pub fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    /// The Phoenix wire format version.
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    #[must_use]
    pub fn life(&self) -> &Arc<PeerLiveness> {
        &self.life
    }

    /// Handles one incoming message.
    pub fn receive(&self, message: &Inbound<'_>) {
        self.life.acted();
        match self.decide(message) {
            Action::Heartbeat => {
                self.core.metrics.heartbeats_received.inc();
                let refs = (&Ref::NULL, &message.reference);
                let topic = message.topic.as_deref();
                self.sink.write_soon(|out| {
                    encode::reply(out, self.version, refs, topic, Status::Ok, b"{}")
                });
            }
            Action::Start(topic) => {
                self.count("join");
                self.join(message, topic);
            }
            Action::RefuseJoin => self.refuse(
                message,
                &limit!(self.core.limits, topics_per_socket_max)
                    .refusal(ErrorCode::TooManyChannels),
            ),
            Action::Push(join) => self.push(message, &join),
            Action::Leave(join) => {
                self.count("leave");
                let Some((socket, permit)) = self.permit() else {
                    return;
                };
                let refs = (message.join_ref.clone(), message.reference.clone());
                if !join.tell(&socket, JoinMessage::Leave { refs, permit }) {
                    self.answer_leave(refs_of(message), message.topic.as_deref());
                }
            }
            Action::LeaveUnjoined => {
                self.count("leave");
                self.answer_leave(refs_of(message), message.topic.as_deref());
            }
            Action::Unmatched => {
                self.count("unmatched");
                let refs = (&Ref::NULL, &message.reference);
                let name = message.topic.as_deref().unwrap_or_default();
                let explanation = match Topic::parse(self.mount, name) {
                    Some(_) => topic::NOT_JOINED.to_owned(),
                    None => topic::why_unmatched(self.mount, name),
                };
                let response = not_there(explanation).response();
                self.reply(refs, message.topic.as_deref(), Status::Error, &response);
            }
            Action::Ignore => self.count("stale"),
        }
    }

    /// Replies to a leave for a topic that is not joined.
    fn answer_leave(&self, refs: (&Ref, &Ref), topic: Option<&str>) {
        self.reply(refs, topic, Status::Ok, &Json::empty_object());
    }

    fn decide(&self, message: &Inbound<'_>) -> Action {
        let limits = &self.core.limits;
        let too_long = |name: &Option<std::borrow::Cow<'_, str>>, max| {
            name.as_ref().is_some_and(|name| name.len() > max)
        };
        if too_long(&message.topic, limits.topic_bytes_max)
            || too_long(&message.event, limits.event_bytes_max)
        {
            return Action::Unmatched;
        }

        let mut session = self.session.lock();
        match session.route(message, limits.topics_per_socket_max) {
            Route::Heartbeat => Action::Heartbeat,
            Route::Join => match message
                .topic
                .as_deref()
                .and_then(|name| Topic::parse(self.mount, name))
            {
                Some(topic) => Action::Start(topic),
                None => Action::Unmatched,
            },
            Route::TooManyJoins => {
                // A join whose task has ended has nothing more to send, so it can be closed to free
                // a slot.
                let finished_join = session.iter().find(|join| join.handle.outlet.is_over());
                let Some(subscriber) = finished_join.map(|join| join.handle.outlet.clone()) else {
                    return Action::RefuseJoin;
                };
                drop(session);
                subscriber.close();
                self.decide(message)
            }
            Route::Push(join) => Action::Push(join.clone()),
            Route::Leave(join) => {
                // The join is removed immediately, so that later messages see the topic as not
                // joined.
                let leaving = join.clone();
                session.remove(|join| join.outlet.id() == leaving.outlet.id());
                Action::Leave(leaving)
            }
            Route::LeaveUnjoined => Action::LeaveUnjoined,
            Route::Unmatched => Action::Unmatched,
            Route::Stale => Action::Ignore,
        }
    }

    fn push(&self, message: &Inbound<'_>, join: &Arc<JoinActor>) {
        self.core.metrics.pushes_received.inc();
        let Some((socket, permit)) = self.permit() else {
            return;
        };

        if let Err(refusal) = self.take_message() {
            join.outlet
                .reply(&message.reference, Status::Error, &refusal.response());
            return;
        }

        let push = JoinMessage::Push {
            event: message.event.as_deref().unwrap_or_default().into(),
            payload: OwnedPayload::from(message.payload),
            reference: message.reference.clone(),
            permit,
        };

        // If the join has just ended, the push gets no reply, like any push for an earlier join.
        let _ = join.tell(&socket, push);
    }

    /// Counts one more message as in flight. Returns `None` if the socket is being dropped.
    fn permit(&self) -> Option<(Arc<Self>, InFlight)> {
        let socket = self.myself.upgrade()?;
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let permit = InFlight {
            socket: socket.clone(),
            _memory_permit: self.next_share.lock().take(),
        };
        Some((socket, permit))
    }

    fn join(&self, message: &Inbound<'_>, topic: Topic) {
        let name = SmolStr::from(message.topic.as_deref().unwrap_or_default());
        let cost = match self
            .take_message()
            .and_then(|()| self.join_cost(&name, topic))
        {
            Ok(cost) => cost,
            Err(refusal) => {
                self.refuse(message, &refusal);
                return;
            }
        };

        let Some((socket, permit)) = self.permit() else {
            return;
        };

        let mut session = self.session.lock();
        let old_join = session
            .iter()
            .find(|join| join.topic == name)
            .map(|join| join.handle.clone());
        let replaced_ref = old_join
            .as_ref()
            .map(|old_join| old_join.outlet.push_ref().clone());
        let owner: std::sync::Weak<dyn JoinOwner> = self.myself.clone();
        // Clients usually use the canonical spelling. In that case, the session's string is reused.
        let canonical_name = match topic.name() {
            Some(canonical) if canonical != name => SmolStr::from(canonical),
            _ => name.clone(),
        };
        let subscriber = Outlet::new(
            NEXT_OUTLET.fetch_add(1, Ordering::Relaxed),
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

        let subscriber = Arc::new(subscriber.written(&name));
        let join = JoinActor::new(subscriber, self.core.metrics.clone());
        session.insert(name, message.join_ref.clone(), join.clone());

        // The join is registered before it starts, so its removal cannot precede its insertion.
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
            match old_join.outlet.when_answered() {
                Some(replied) => replaced_join = Some((old_join, replied)),
                None => end_join(&old_join),
            }
        }

        let payload = OwnedPayload::from(message.payload);
        let reference = message.reference.clone();
        join.tell(
            &socket,
            JoinMessage::Join {
                topic,
                payload,
                reference,
                before: replaced_join,
                online: online_hold,
                cost,
                permit,
            },
        );
    }

    fn take_message(&self) -> Result<(), Refusal> {
        let limit = self.principal.tenant.socket_messages(&self.core.limits);
        let now_ms = self.core.environment.monotonic_ms();
        self.bucket
            .lock()
            .take(limit.value, 1, now_ms)
            .map_err(|wait_ms| limit.exceeded(wait_ms))
    }

    /// Takes a token from the agent's rate limit for joins and signed events on the main socket.
    ///
    /// # Errors
    /// Fails with `rate_limited` if no token is left.
    pub fn take_signed_event(&self) -> Result<(), Refusal> {
        let Some(agent) = self.principal.agent else {
            return Ok(());
        };
        let now_ms = self.core.environment.monotonic_ms();
        self.core
            .join_buckets
            .take(agent, now_ms)
            .map_err(|wait_ms| limit!(self.core.limits, joins_per_agent).exceeded(wait_ms))
    }

    fn refuse(&self, message: &Inbound<'_>, refusal: &Refusal) {
        self.count("refused");
        self.reply(
            refs_of(message),
            message.topic.as_deref(),
            Status::Error,
            &refusal.response(),
        );
    }

    fn reply(&self, refs: (&Ref, &Ref), topic: Option<&str>, status: Status, response: &Json) {
        let frame = reply_frame(self.version, refs, topic, status, response);
        self.sink.write(Class::Control, &[frame]);
    }

    fn count(&self, kind: &'static str) {
        self.core
            .metrics
            .messages_received
            .get_or_create(&[("kind", kind)])
            .inc();
    }

    /// Removes a join from the session, if present.
    fn forget(&self, subscriber_id: OutletId) -> Option<Join<Arc<JoinActor>>> {
        self.session
            .lock()
            .remove(|join| join.outlet.id() == subscriber_id)
    }

    pub fn close(&self, code: CloseCode, reason: &str) {
        self.sink.close(code, reason);
    }

    fn count_close(&self) {
        self.core.metrics.count_close(self.sink.close_code());
    }
}

/// Returns the error for a message to a topic that is unknown or not joined.
fn not_there(explanation: impl Into<String>) -> Refusal {
    Refusal::saying(ErrorCode::UnmatchedTopic, explanation)
}

/// Returns the `join_ref` and `ref` that the reply to a message must echo.
fn refs_of<'a>(message: &'a Inbound<'_>) -> (&'a Ref, &'a Ref) {
    (&message.join_ref, &message.reference)
}

/// Ends a join without notifying the client. Its queued messages are still handled.
fn end_join(join: &JoinActor) {
    join.outlet.silence();
    join.end();
}

impl Drop for Socket {
    fn drop(&mut self) {
        if self.registered.get().is_some() {
            self.core.metrics.sockets.dec();
        }
    }
}

impl Connection for Socket {
    fn describe(&self) -> Description {
        let topics = self
            .session
            .lock()
            .iter()
            .map(|join| join.topic.to_string())
            .collect();

        Description {
            topics,
            queued_bytes: self.sink.queued_bytes(),
            ..Description::of("phoenix")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        self.close(code, reason);
    }

    fn end_if_idle(&self, now_ms: u64) {
        let silent_ms = now_ms.saturating_sub(self.life.heard_at_ms());
        let limits = &self.core.limits;
        // While backpressure pauses reading, the node does not see a worker's heartbeats. The
        // silence then does not mean that the worker is blocked.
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

impl JoinOwner for Socket {
    fn join_failed(&self, subscriber_id: OutletId) {
        if let Some(join) = self.forget(subscriber_id) {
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
    Cut(Json, Box<str>),
    /// Data of a binary push.
    Binary(Bytes),
}

impl From<Payload<'_>> for OwnedPayload {
    fn from(payload: Payload<'_>) -> Self {
        match payload {
            Payload::Json(raw) => {
                let json = Json::from_raw(raw);
                let was_sanitised = json.as_str() != raw.get() && has_lone_surrogates(raw.get());
                if was_sanitised {
                    Self::Cut(json, raw.get().into())
                } else {
                    Self::Json(json)
                }
            }
            Payload::Binary(data) => Self::Binary(Bytes::copy_from_slice(data)),
        }
    }
}

impl OwnedPayload {
    /// # Errors
    /// Fails if the payload is binary.
    pub fn json(&self) -> Result<&Json, Refusal> {
        match self {
            Self::Json(json) | Self::Cut(json, _) => Ok(json),
            Self::Binary(_) => Err(Refusal::invalid("this event requires a JSON payload")),
        }
    }

    /// Returns the original JSON text. Callers need it to reassemble surrogate pairs that were
    /// split across chunks.
    ///
    /// # Errors
    /// Fails if the payload is binary.
    pub fn as_sent(&self) -> Result<&str, Refusal> {
        match self {
            Self::Cut(_, original) => Ok(original),
            other => other.json().map(Json::as_str),
        }
    }
}
