//! One WebSocket connection of a host. This module handles the handshake, and then passes the
//! host's frames to its session.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use muster_protocol::hosted::frame::{self, FromHost, Hello};
use muster_protocol::hosted::sizes::HostedSizeLimits;
use muster_protocol::limits::{Limits, Tenant};
use muster_protocol::wire::websocket::CloseCode;
use muster_protocol::wire::websocket::decoder::DecoderLimits;
use muster_store::StoreError;

use super::HostedAgents;
pub use super::host::HostIdentity;
use super::host::HostSession;
use super::host_socket::HostSocket;
use super::unbound_data::find_unbound_data;
use crate::connections::handler::SocketHandler;
use crate::connections::{
    ClientConnection, ConnectionDescription, ConnectionRegistration, SocketReservation,
};
use crate::egress::liveness::PeerLiveness;
use crate::egress::{Sink, SinkLimits};
use crate::runtime::span;

/// Why a host has not got its classes.
enum ClaimFailure {
    /// The host must not try again. The text says why.
    Rejected(String),
    Store(StoreError),
}

impl From<StoreError> for ClaimFailure {
    fn from(error: StoreError) -> Self {
        Self::Store(error)
    }
}

pub struct HostConnection {
    hosted: Arc<HostedAgents>,
    identity: HostIdentity,
    /// Whether this node lets a class that declares no access rule be open to anyone.
    is_public_by_default: bool,
    socket: Arc<HostSocket>,
    has_received_hello: AtomicBool,
    /// The session, once the handshake has succeeded.
    host: OnceLock<Arc<HostSession>>,
    registration: OnceLock<ConnectionRegistration>,
}

impl HostConnection {
    /// Registers a new connection, using the permit that was reserved for it.
    #[must_use]
    pub fn start(
        hosted: &Arc<HostedAgents>,
        identity: HostIdentity,
        is_public_by_default: bool,
        permit: SocketReservation,
        sink: Arc<Sink>,
    ) -> Arc<Self> {
        let liveness = PeerLiveness::new(hosted.core.environment.monotonic_ms());
        let connection = Arc::new(Self {
            socket: Arc::new(HostSocket { sink, liveness }),
            has_received_hello: AtomicBool::new(false),
            host: OnceLock::new(),
            registration: OnceLock::new(),
            hosted: hosted.clone(),
            identity,
            is_public_by_default,
        });

        hosted.core.metrics.sockets.inc();
        let weak: Weak<Self> = Arc::downgrade(&connection);
        let registration = hosted.core.connections.register_with_reservation(
            Some(permit),
            &connection.identity.principal,
            weak,
        );
        // This is the only code that sets the cell, so setting it cannot fail.
        let _ = connection.registration.set(registration);
        connection
    }

    /// Attaches this connection to a session. Returns `false` if the session cannot be resumed.
    fn attach_to(
        &self,
        host: &Arc<HostSession>,
        frames_received: Option<u64>,
        warnings: &[String],
    ) -> bool {
        host.attach(&self.socket, frames_received, warnings, || {
            self.host.get_or_init(|| host.clone());
        })
    }

    fn handle_frame(self: &Arc<Self>, frame: FromHost, text: &str) -> Result<(), &'static str> {
        match (self.host.get(), frame) {
            (Some(host), frame) => host.handle_frame(&self.socket, frame, text),
            (None, FromHost::Hello(hello))
                if !self.has_received_hello.swap(true, Ordering::AcqRel) =>
            {
                let connection = self.clone();
                span::spawn(async move {
                    connection.handle_hello(hello).await;
                    // The connection may have closed before it was attached to the session.
                    if let Some(host) = connection.host.get()
                        && connection.socket.sink.is_closed()
                    {
                        host.detach(&connection.socket);
                    }
                });
                Ok(())
            }
            (None, _) => Err(
                "a host must send a `hello` frame first, and wait for the `welcome` frame before sending other frames",
            ),
        }
    }

    /// Resumes the host's session if possible. Otherwise, checks that the host may run its classes,
    /// and starts a new session.
    async fn handle_hello(self: &Arc<Self>, hello: Hello) {
        let hosted = &self.hosted;
        if let Some((session, frames_received)) = &hello.resume
            && let Some(host) = hosted.hosts.find(session)
            && host.identity.principal.credential == self.identity.principal.credential
            && self.attach_to(&host, Some(*frames_received), &[])
        {
            return;
        }

        let warnings = match self.claim_classes(&hello).await {
            Ok(warnings) => warnings,
            Err(ClaimFailure::Rejected(reason)) => {
                return self.close(CloseCode::ForeignClass, &reason);
            }
            Err(ClaimFailure::Store(error)) => {
                tracing::warn!(%error, "cannot read the owner of a class");
                return self.close(
                    CloseCode::Overloaded,
                    "the store is unavailable. Reconnect later",
                );
            }
        };
        for warning in &warnings {
            tracing::warn!("{warning}");
        }

        let host = hosted.hosts.create_session(self.identity.clone(), hello);
        self.attach_to(&host, None, &warnings);
    }

    /// Registers the host's classes for its owner and its project. Returns warnings for the host's log.
    async fn claim_classes(&self, hello: &Hello) -> Result<Vec<String>, ClaimFailure> {
        let declarations = &hello.classes;
        let HostedAgents { core, classes, .. } = &*self.hosted;
        let owners = self.identity.owners();

        // Check all classes first, so that a rejected project changes nothing for the other one.
        for declared in declarations {
            if let Some(reason) = classes.find_project_conflict(declared, &owners).await? {
                return Err(ClaimFailure::Rejected(reason));
            }
            if !self.is_public_by_default
                && let Some(reason) = classes.find_missing_access(declared).await?
            {
                return Err(ClaimFailure::Rejected(reason));
            }
        }
        if let Some(reason) = find_unbound_data(&self.hosted, hello, &owners).await? {
            return Err(ClaimFailure::Rejected(reason));
        }

        let classes_max = core.limits.hosted_classes_per_owner_max;
        let mut claimed = Vec::new();
        for declared in declarations {
            let name = &declared.class;
            let access = declared.access.unwrap_or_default();
            let result = core
                .store
                .claim_class(name.clone(), access, owners.clone(), classes_max)
                .await;
            let class = match result {
                Err(StoreError::LimitReached) => {
                    return Err(ClaimFailure::Rejected(format!(
                        "an owner can have at most {classes_max} classes (`limits.hosted_classes_per_owner_max`)"
                    )));
                }
                result => result?,
            };
            if !owners.contains(&class.owner) {
                return Err(ClaimFailure::Rejected(format!(
                    "the class {name} belongs to another owner. Use a different class name"
                )));
            }

            classes.update(name, Some(class.clone()));
            claimed.push((declared, class));
        }

        for (declared, class) in claimed {
            classes.record_project(declared, class).await?;
        }
        Ok(classes.deleted_class_warnings(hello, &owners).await?)
    }
}

impl Drop for HostConnection {
    fn drop(&mut self) {
        self.hosted.core.metrics.sockets.dec();
    }
}

impl ClientConnection for HostConnection {
    fn describe(&self) -> ConnectionDescription {
        ConnectionDescription {
            queued_bytes: self.socket.sink.queued_bytes(),
            ..ConnectionDescription::new("host")
        }
    }

    fn end(&self, code: CloseCode, reason: &str) {
        match self.host.get() {
            // This node is shutting down. Move the host's instances away (`drain`) before closing
            // the connection.
            Some(host) if code == CloseCode::Restart => {
                let hosted = self.hosted.clone();
                let host = host.clone();
                span::spawn(async move {
                    // In a single-node cluster, the instances cannot move anywhere. Keep the host
                    // connected until the agents' code has been told that their clients have
                    // disconnected.
                    if hosted.core.cluster.others().is_empty() {
                        hosted.client_sessions.wait_until_empty().await;
                    }
                    host.drain(code.number());
                });
            }
            _ => self.close(code, reason),
        }
    }

    fn end_if_idle(&self, now_ms: u64) {
        if !self.has_received_hello.load(Ordering::Acquire)
            && self.socket.silent_ms(now_ms) >= self.hosted.core.limits.handshake_timeout_ms
        {
            self.close(
                CloseCode::Disconnected,
                "the host did not send its `hello` frame in time",
            );
        }
    }

    fn is_socket(&self) -> bool {
        true
    }
}

impl SocketHandler for HostConnection {
    /// Exempts the host's frames from the memory budget for large messages. Client requests hold
    /// part of that budget while they wait for the host to respond. If the host's responses needed
    /// the budget too, the two could deadlock.
    fn tenant(&self, _anonymous: Tenant) -> Option<Tenant> {
        None
    }

    /// Enlarges the output queue, so that an acknowledgement still fits behind a frame of the
    /// maximum size.
    fn sink_limits(limits: &Limits) -> SinkLimits {
        SinkLimits::from(limits).with_reserve(
            HostedSizeLimits::from_limits(limits)
                .frame_bytes_max()
                .saturating_mul(2),
        )
    }

    fn sink(&self) -> &Arc<Sink> {
        &self.socket.sink
    }

    fn liveness(&self) -> &PeerLiveness {
        &self.socket.liveness
    }

    fn decoder_limits(&self) -> DecoderLimits {
        DecoderLimits {
            message_bytes_max: self.hosted.sizes().frame_bytes_max(),
            fragments_max: 1_024,
        }
    }

    /// Reading pauses while the host's instances or their owner nodes are not keeping up.
    fn may_read(&self) -> bool {
        self.host.get().is_none_or(|host| host.may_read())
    }

    fn on_bytes_received(&self) {
        self.socket
            .liveness
            .record_activity(self.hosted.core.environment.monotonic_ms());
    }

    fn handle_text(self: &Arc<Self>, text: &str) -> Result<(), &'static str> {
        let result = frame::parse(text, self.hosted.sizes())
            .and_then(|frame| self.handle_frame(frame, text).map_err(str::to_owned));
        if let Err(problem) = result {
            self.close(CloseCode::ProtocolError, &problem);
        }
        Ok(())
    }

    fn handle_binary(self: &Arc<Self>, _data: &[u8]) -> Result<(), &'static str> {
        Err("a host must send text frames, not binary frames")
    }

    /// Closes the connection after an error. The session is ended too, because a host that resumed
    /// the session would resend the frames that caused the error.
    fn close(&self, code: CloseCode, reason: &str) {
        self.socket.sink.close(code, reason);
        if let Some(host) = self.host.get() {
            host.end_session();
        }
    }

    /// Detaches the connection from its session, which the host may still resume.
    fn finish(&self) {
        self.hosted
            .core
            .metrics
            .count_close(self.socket.sink.close_code());
        self.socket.sink.kill();
        if let Some(host) = self.host.get() {
            host.detach(&self.socket);
        }
    }
}
