//! The WebSocket of one client of a hosted agent. Incoming messages are passed to the client's
//! session, which routes them to the node that runs the agent.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::hosted::client::is_large_state;
use muster_protocol::hosted::edge::Profile;
use muster_protocol::hosted::event::{Body, Closed, Event, Headers};
use muster_protocol::hosted::names::Key;
use muster_protocol::hosted::sizes::Sizes;
use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_protocol::wire::websocket::{CloseCode, Opcode, encoder};
use parking_lot::Mutex;

use super::Hosted;
use super::seats::{Seat, Seats, SessionOutput};
use crate::connections::handler::SocketHandler;
use crate::connections::{Connection, Description, Place, Registered};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Class, Outcome, Sink};

/// The WebSocket close code that means that the client sent no code.
const NO_STATUS: u16 = 1005;

pub struct Client {
    seats: Arc<Seats>,
    seat: Arc<Seat>,
    pub sink: Arc<Sink>,
    pub life: PeerLiveness,
    /// Close code and reason, from whichever side closed first.
    closed: OnceLock<Closed>,
    registered: OnceLock<Registered>,
    message_bytes_max: usize,
    /// The latest large state frame, while it waits for the client to read earlier frames.
    unsent_state: Mutex<Option<Bytes>>,
}

/// The result of a client's successful handshake.
pub struct NewClient {
    pub key: Key,
    /// Parsed from the request URL.
    pub profile: Profile,
    pub headers: Headers,
    pub address: IpAddr,
    pub sizes: Sizes,
    /// The client's identity and its connection permit, if the class requires a credential. The
    /// connection closes when the credential is revoked or expires.
    pub credential: Option<(Principal, Place)>,
}

impl Client {
    #[must_use]
    pub fn start(hosted: &Hosted, admission: NewClient, sink: Arc<Sink>) -> Arc<Self> {
        let NewClient {
            key,
            profile,
            headers,
            address,
            sizes,
            credential,
        } = admission;

        let client = Arc::new_cyclic(|myself: &Weak<Self>| Self {
            seat: Seat::new(hosted.relay.number(), key, profile, myself.clone()),
            sink,
            life: PeerLiveness::new(hosted.core.environment.monotonic_ms()),
            closed: OnceLock::new(),
            registered: OnceLock::new(),
            message_bytes_max: sizes.message_bytes_max,
            unsent_state: Mutex::default(),
            seats: hosted.seats.clone(),
        });

        hosted.core.metrics.sockets.inc();
        let (principal, permit) = credential.unzip();

        // Anonymous clients are registered too, so that they are closed when they are idle and when
        // the node shuts down.
        let principal = principal.unwrap_or_else(|| Principal {
            credential: CredentialId::from_bytes([0; 16]),
            kind: CredentialKind::Session,
            agent: None,
            user: None,
            scopes: Scopes::of(&[]),
            expires_at: None,
            as_of: hosted.core.connections.ends(),
            address: Some(address),
            tenant: Tenant::Anonymous(address),
        });

        let connection: Weak<Self> = Arc::downgrade(&client);
        let registration = hosted
            .core
            .connections
            .register_in(permit, &principal, connection);
        // This is the only code that sets the cell, so setting it cannot fail.
        let _ = client.registered.set(registration);

        hosted.seats.add(&client.seat, Event::Connect(headers));
        client
    }

    fn limits(&self) -> &Limits {
        &self.seats.relay.context.limits
    }

    fn receive(&self, body: Body) {
        self.seats
            .relay
            .context
            .metrics
            .messages_received
            .get_or_create(&[("kind", "hosted")])
            .inc();
        if self.closed.get().is_none() {
            self.seats.forward(&self.seat, Event::Message(body));
        }
    }

    fn write(&self, frame: &Bytes) {
        self.flush_state();
        self.write_now(frame);
    }

    /// Writes a state frame once the client has read the earlier frames. If a newer state arrives
    /// first, only the newer state is written.
    fn write_state(self: &Arc<Self>, frame: &Bytes) {
        let superseded = self.unsent_state.lock().replace(frame.clone());
        if superseded.is_none() {
            let client = Arc::downgrade(self);
            self.sink.when_drained(Box::new(move || {
                if let Some(client) = client.upgrade() {
                    client.flush_state();
                }
            }));
        }
    }

    fn flush_state(&self) {
        // Hold the lock until the state is written, so that no frame overtakes the state.
        let mut unsent = self.unsent_state.lock();
        if let Some(state) = unsent.take() {
            self.write_now(&state);
        }
    }

    fn write_now(&self, frame: &Bytes) {
        let outcome = self
            .sink
            .write(Class::Broadcast, std::slice::from_ref(frame));
        if outcome == Outcome::Full {
            self.end(CloseCode::Overloaded, "the client is reading too slowly");
        }
    }

    /// Records why the connection closed, unless a reason has already been recorded.
    fn record_close(&self, code: u16, reason: &str, is_error: bool) {
        let _ = self.closed.set(Closed {
            code,
            reason: reason.into(),
            clean: !is_error,
            is_error,
        });
    }
}

impl SessionOutput for Client {
    fn write_message(self: Arc<Self>, body: &Body, shared_frame: &mut Option<Bytes>) {
        let frame = shared_frame.get_or_insert_with(|| {
            let opcode = match body {
                Body::Text(_) => Opcode::Text,
                Body::Binary(_) => Opcode::Binary,
            };
            encoder::frame(opcode, body.as_bytes())
        });

        if body.as_text().is_some_and(is_large_state) {
            self.write_state(frame);
        } else {
            self.write(frame);
        }
    }

    fn close_with(&self, code: u16, reason: &str) {
        self.record_close(code, reason, false);
        self.flush_state();
        self.sink.close_as(code, reason);
    }

    fn resume_reading(&self) {
        self.sink.wake();
    }

    fn is_tunnel(&self) -> bool {
        false
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.seats.relay.context.metrics.sockets.dec();
    }
}

impl Connection for Client {
    fn describe(&self) -> Description {
        Description {
            topics: vec![self.seat.key.to_string()],
            queued_bytes: self.sink.queued_bytes(),
            ..Description::of("hosted")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        self.record_close(code.number(), reason, false);
        self.sink.close(code, reason);
    }

    fn end_if_idle(&self, now_ms: u64) {
        let timeout_ms = self.limits().socket_idle_timeout_ms;
        if !self.seats.may_read(&self.seat) {
            // A client that is paused by backpressure is not idle. Backdating its last activity
            // still causes pings, which detect a dead connection.
            self.life.heard(now_ms.saturating_sub(timeout_ms / 2));
        }

        if self.life.is_idle(&self.sink, now_ms, timeout_ms) {
            let _ = self.closed.set(Closed::abnormal());
            self.sink.close(CloseCode::ProtocolError, "idle timeout");
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for Client {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn life(&self) -> &PeerLiveness {
        &self.life
    }

    fn decoder_limits(&self) -> DecoderLimits {
        let fragments_max = self.limits().message_fragments_max;
        DecoderLimits {
            message_bytes_max: self.message_bytes_max,
            fragments_max,
        }
    }

    /// Reading pauses while the instance or the client is not keeping up.
    fn may_read(&self) -> bool {
        self.seats.may_read(&self.seat)
            && self.sink.backlog() <= self.limits().outbound_queue_bytes_max
    }

    fn heard(&self) {
        self.life
            .heard(self.seats.relay.context.environment.monotonic_ms());
    }

    fn take_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(Body::Text(text.into()));
        Ok(())
    }

    fn take_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        self.receive(Body::Binary(data.to_vec()));
        Ok(())
    }

    fn on_peer_close(&self, code: Option<u16>, reason: &str) {
        self.record_close(code.unwrap_or(NO_STATUS), reason, false);
    }

    /// Closes the connection after a protocol violation.
    fn close(&self, code: CloseCode, reason: &str) {
        self.record_close(code.number(), reason, true);
        self.sink.close(code, reason);
    }

    /// Cleans up after the connection has closed, and notifies the instance.
    fn finish(&self) {
        self.seats
            .relay
            .context
            .metrics
            .count_close(self.sink.close_code());
        self.sink.kill();

        let closed = self.closed.get_or_init(Closed::abnormal).clone();
        self.seats.forward(&self.seat, Event::Closed(closed));
    }
}
