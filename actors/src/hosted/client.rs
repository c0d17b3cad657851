//! The WebSocket of one client of a hosted agent. Incoming messages are passed to the client's
//! session, which routes them to the node that runs the agent.
//!
//! An instance's *state* is one JSON value that is stored and synchronised with all its clients.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use muster_protocol::agents::account::{CredentialKind, Principal, Scopes};
use muster_protocol::base::ids::CredentialId;
use muster_protocol::hosted::client::is_large_state;
use muster_protocol::hosted::edge::ClientProfile;
use muster_protocol::hosted::event::{ConnectionClose, Headers, HostedBody, InstanceEvent};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::hosted::sizes::HostedSizeLimits;
use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_protocol::wire::websocket::{CloseCode, Opcode, encoder};
use parking_lot::Mutex;

use super::HostedAgents;
use super::client_sessions::{HostedClientSession, HostedClientSessions, SessionOutput};
use crate::connections::handler::SocketHandler;
use crate::connections::{
    ClientConnection, ConnectionDescription, ConnectionRegistration, SocketReservation,
};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Sink, WriteClass, WriteOutcome};

/// The WebSocket close code that means that the client sent no code.
const NO_STATUS_CODE: u16 = 1005;

pub struct HostedClientSocket {
    sessions: Arc<HostedClientSessions>,
    session: Arc<HostedClientSession>,
    pub sink: Arc<Sink>,
    pub liveness: PeerLiveness,
    /// Close code and reason, from whichever side closed first.
    close_reason: OnceLock<ConnectionClose>,
    registration: OnceLock<ConnectionRegistration>,
    message_bytes_max: usize,
    /// The agent's latest state, as a large frame that is waiting to be sent. The frame waits here
    /// until the connection has sent its earlier frames. If the state changes again in the
    /// meantime, the frame is replaced, so that a slow client skips outdated states.
    unsent_state: Mutex<Option<Bytes>>,
}

/// The result of a client's successful handshake.
pub struct HostedClientAdmission {
    pub key: InstanceKey,
    /// Parsed from the request URL.
    pub profile: ClientProfile,
    pub headers: Headers,
    pub address: IpAddr,
    pub sizes: HostedSizeLimits,
    /// The client's identity and its connection permit, if the class requires a credential. The
    /// connection closes when the credential is revoked or expires.
    pub credential: Option<(Principal, SocketReservation)>,
}

impl HostedClientSocket {
    #[must_use]
    pub fn start(
        hosted: &HostedAgents,
        admission: HostedClientAdmission,
        sink: Arc<Sink>,
    ) -> Arc<Self> {
        let HostedClientAdmission {
            key,
            profile,
            headers,
            address,
            sizes,
            credential,
        } = admission;

        let client = Arc::new_cyclic(|myself: &Weak<Self>| Self {
            session: HostedClientSession::new(
                hosted.relay.random_id(),
                key,
                profile,
                myself.clone(),
            ),
            sink,
            liveness: PeerLiveness::new(hosted.core.environment.monotonic_ms()),
            close_reason: OnceLock::new(),
            registration: OnceLock::new(),
            message_bytes_max: sizes.message_bytes_max,
            unsent_state: Mutex::default(),
            sessions: hosted.client_sessions.clone(),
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
            scopes: Scopes::from_list(&[]),
            expires_at: None,
            revocations_seen: hosted.core.connections.revocation_count(),
            revocation_id: None,
            staff: None,
            address: Some(address),
            tenant: Tenant::Anonymous(address),
        });

        let connection: Weak<Self> = Arc::downgrade(&client);
        let registration = hosted
            .core
            .connections
            .register_with_reservation(permit, &principal, connection);
        // This is the only code that sets the cell, so setting it cannot fail.
        let _ = client.registration.set(registration);

        hosted
            .client_sessions
            .add(&client.session, InstanceEvent::Connect(headers));
        client
    }

    fn limits(&self) -> &Limits {
        &self.sessions.relay.context.limits
    }

    fn receive(&self, body: HostedBody) {
        self.sessions
            .relay
            .context
            .metrics
            .messages_received
            .get_or_create(&[("kind", "hosted")])
            .inc();
        if self.close_reason.get().is_none() {
            self.sessions
                .forward(&self.session, InstanceEvent::Message(body));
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
            .write(WriteClass::Broadcast, std::slice::from_ref(frame));
        if outcome == WriteOutcome::Full {
            self.end(CloseCode::Overloaded, "the client is reading too slowly");
        }
    }

    /// Records why the connection closed, unless a reason has already been recorded.
    fn record_close(&self, code: u16, reason: &str, is_error: bool) {
        let _ = self.close_reason.set(ConnectionClose {
            code,
            reason: reason.into(),
            clean: !is_error,
            is_error,
        });
    }
}

impl SessionOutput for HostedClientSocket {
    fn write_message(self: Arc<Self>, body: &HostedBody, shared_frame: &mut Option<Bytes>) {
        let frame = shared_frame.get_or_insert_with(|| {
            let opcode = match body {
                HostedBody::Text(_) => Opcode::Text,
                HostedBody::Binary(_) => Opcode::Binary,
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

    fn ping(&self, callback: Box<dyn FnOnce() + Send>) {
        self.liveness.when_read(&self.sink, callback);
    }

    fn is_tunnel(&self) -> bool {
        false
    }
}

impl Drop for HostedClientSocket {
    fn drop(&mut self) {
        self.sessions.relay.context.metrics.sockets.dec();
    }
}

impl ClientConnection for HostedClientSocket {
    fn describe(&self) -> ConnectionDescription {
        ConnectionDescription {
            topics: vec![self.session.key.to_string()],
            queued_bytes: self.sink.queued_bytes(),
            ..ConnectionDescription::new("hosted")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        self.record_close(code.number(), reason, false);
        self.sink.close(code, reason);
    }

    fn end_if_idle(&self, now_ms: u64) {
        let timeout_ms = self.limits().socket_idle_timeout_ms;
        if !self.sessions.may_read(&self.session) {
            // The server has stopped reading from this client, so the client's silence must not
            // count as idleness. Pretend that the client was active half a timeout ago. That is
            // recent enough to avoid the timeout. It is also long enough ago that the server sends
            // pings, which detect a dead connection.
            self.liveness
                .record_activity(now_ms.saturating_sub(timeout_ms / 2));
        }

        if self.liveness.is_idle(&self.sink, now_ms, timeout_ms) {
            let _ = self.close_reason.set(ConnectionClose::abnormal());
            self.sink.close(CloseCode::ProtocolError, "idle timeout");
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for HostedClientSocket {
    fn sink(&self) -> &Arc<Sink> {
        &self.sink
    }

    fn liveness(&self) -> &PeerLiveness {
        &self.liveness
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
        self.sessions.may_read(&self.session)
            && self.sink.backlog() <= self.limits().outbound_queue_bytes_max
    }

    fn on_bytes_received(&self) {
        self.liveness
            .record_activity(self.sessions.relay.context.environment.monotonic_ms());
    }

    fn handle_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        self.receive(HostedBody::Text(text.into()));
        Ok(())
    }

    fn handle_binary(self: &Arc<Self>, data: &[u8]) -> Result<(), &'static str> {
        self.receive(HostedBody::Binary(data.to_vec()));
        Ok(())
    }

    fn on_peer_close(&self, code: Option<u16>, reason: &str) {
        self.record_close(code.unwrap_or(NO_STATUS_CODE), reason, false);
    }

    /// Closes the connection after a protocol violation.
    fn close(&self, code: CloseCode, reason: &str) {
        self.record_close(code.number(), reason, true);
        self.sink.close(code, reason);
    }

    /// Cleans up after the connection has closed, and notifies the instance.
    fn finish(&self) {
        self.sessions
            .relay
            .context
            .metrics
            .count_close(self.sink.close_code());
        self.sink.kill();

        let closed = self
            .close_reason
            .get_or_init(ConnectionClose::abnormal)
            .clone();
        self.sessions
            .forward(&self.session, InstanceEvent::Closed(closed));
    }
}
