//! A tunnel lets a host connect as a client to an instance of one of its own classes. The tunnel's
//! frames travel over the host's existing connection. Hosts use tunnels for calls from outside an
//! instance, and for the clients of the host's own port.
//!
//! The instance treats a tunnel like any other client, so the tunnel stays open when the instance
//! sleeps or moves. All tunnels share the host's connection, so the server cannot pause reading for
//! just one of them. Instead, the host regularly asks whether a tunnel may send more. A tunnel with
//! too many unhandled messages is closed.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use muster_protocol::hosted::edge::ClientProfile;
use muster_protocol::hosted::event::{ConnectionClose, HostedBody, InstanceEvent};
use muster_protocol::hosted::frame::{ClassDeclaration, ToHost, TunnelFrame};
use muster_protocol::hosted::names::InstanceKey;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::client_sessions::{HostedClientSession, HostedClientSessions, SessionOutput};
use crate::runtime::span;

/// The URL that the instance sees for a tunnel. No WebSocket can have this URL, so the instance's
/// code knows that the client is one of its own hosts.
const TUNNEL_URL: &str = "muster:tunnel";
/// A tunnel is closed if it has too many unhandled messages. The threshold is the instance's queue
/// limit, plus room for this many messages of the maximum size.
const EXTRA_MESSAGES_MAX: usize = 4;

/// The host session that carries the tunnels' frames.
pub(super) trait TunnelCarrier: Send + Sync + 'static {
    fn send(self: &Arc<Self>, frame: &ToHost<'_>);
    /// Returns whether the host is far behind in reading. Sending more could then exceed the host's
    /// backlog limit, which would end its whole session.
    fn is_overloaded(&self) -> bool;
}

struct Tunnel<C> {
    /// The number that the host chose for the tunnel.
    number: u64,
    host: Weak<C>,
    session: Arc<HostedClientSession>,
    /// Set once the host has been told to close the tunnel.
    is_closing: AtomicBool,
    /// Set while the host is waiting for permission to send more.
    is_waiting: AtomicBool,
}

impl<C: TunnelCarrier> SessionOutput for Tunnel<C> {
    fn write_message(self: Arc<Self>, body: &HostedBody, _shared_frame: &mut Option<Bytes>) {
        let Some(host) = self.host.upgrade() else {
            return;
        };
        if self.is_closing.load(Ordering::Relaxed) {
            return;
        }

        if host.is_overloaded() {
            return self.close_with(
                CloseCode::Overloaded.number(),
                "the client is reading too slowly",
            );
        }

        host.send(&ToHost::TunnelSend {
            tunnel_id: self.number,
            text: body.as_text(),
            b64: body.as_base64(),
        });
    }

    /// A tunnel closes with its host's session, so an open tunnel is alive.
    fn ping(&self, callback: Box<dyn FnOnce() + Send>) {
        callback();
    }

    fn resume_reading(&self) {
        if self.is_waiting.swap(false, Ordering::SeqCst)
            && let Some(host) = self.host.upgrade()
        {
            host.send(&ToHost::TunnelReady {
                tunnel_id: self.number,
            });
        }
    }

    fn close_with(&self, code: u16, reason: &str) {
        if !self.is_closing.swap(true, Ordering::Relaxed)
            && let Some(host) = self.host.upgrade()
        {
            host.send(&ToHost::TunnelClose {
                tunnel_id: self.number,
                code,
                reason,
            });
        }
    }

    fn is_tunnel(&self) -> bool {
        true
    }
}

/// The tunnels of one host.
pub(super) struct Tunnels<C> {
    sessions: Arc<HostedClientSessions>,
    host: Weak<C>,
    /// The open tunnels by number, or `None` once the host's session has ended.
    open: Mutex<Option<TunnelsByNumber<C>>>,
}

type TunnelsByNumber<C> = HashMap<u64, Arc<Tunnel<C>>>;

impl<C: TunnelCarrier> Tunnels<C> {
    pub fn new(sessions: Arc<HostedClientSessions>, host: Weak<C>) -> Arc<Self> {
        Arc::new(Self {
            sessions,
            host,
            open: Mutex::new(Some(HashMap::new())),
        })
    }

    pub fn handle_frame(
        &self,
        number: u64,
        frame: TunnelFrame,
        classes: &[ClassDeclaration],
    ) -> Result<(), &'static str> {
        let Some(open) = &mut *self.open.lock() else {
            return Ok(());
        };

        match frame {
            TunnelFrame::Open { key, id } => {
                if open.contains_key(&number) {
                    return Err(
                        "the `tunnel_open` frame uses a connection number that is already in use",
                    );
                }

                if !classes.iter().any(|class| class.class == key.class) {
                    return Err(
                        "the `tunnel_open` frame specifies a class that this host does not serve",
                    );
                }

                let tunnel = self.create(number, key, id);
                if open.len()
                    < self
                        .sessions
                        .relay
                        .context
                        .limits
                        .hosted_tunnels_per_host_max
                {
                    self.sessions
                        .add(&tunnel.session, InstanceEvent::Connect(Vec::new()));
                    open.insert(number, tunnel);
                } else {
                    tunnel.close_with(
                        CloseCode::Overloaded.number(),
                        "the host has too many open connections to hosted agents (`limits.hosted_tunnels_per_host_max`)",
                    );
                }
            }
            TunnelFrame::Send(body) => {
                if let Some(tunnel) = open.get(&number) {
                    self.forward(tunnel, body);
                }
            }
            TunnelFrame::Wait => {
                if let Some(tunnel) = open.get(&number) {
                    tunnel.is_waiting.store(true, Ordering::SeqCst);
                    self.sessions.wake(&tunnel.session);
                }
            }
            TunnelFrame::Close { code, reason } => {
                if let Some(tunnel) = open.remove(&number) {
                    let closed = ConnectionClose {
                        code,
                        reason,
                        clean: code != ConnectionClose::abnormal().code,
                        is_error: false,
                    };
                    self.sessions
                        .forward(&tunnel.session, InstanceEvent::Closed(closed));
                }
            }
        }

        Ok(())
    }

    fn create(&self, number: u64, key: InstanceKey, id: SmolStr) -> Arc<Tunnel<C>> {
        let profile = ClientProfile {
            id,
            url: TUNNEL_URL.into(),
            raw: true,
            ..ClientProfile::default()
        };

        Arc::new_cyclic(|tunnel: &Weak<Tunnel<C>>| Tunnel {
            number,
            host: self.host.clone(),
            session: HostedClientSession::new(
                self.sessions.relay.random_id(),
                key,
                profile,
                tunnel.clone(),
            ),
            is_closing: AtomicBool::new(false),
            is_waiting: AtomicBool::new(false),
        })
    }

    fn forward(&self, tunnel: &Tunnel<C>, body: HostedBody) {
        let limits = &self.sessions.relay.context.limits;
        let unfinished_bytes_max = limits
            .hosted_message_bytes_max
            .saturating_mul(EXTRA_MESSAGES_MAX)
            .saturating_add(limits.hosted_queue_bytes_max);
        if tunnel.session.unfinished_bytes() > unfinished_bytes_max {
            tunnel.close_with(
                CloseCode::Overloaded.number(),
                "too many messages are queued for this agent. Retry later",
            );
        }

        if !tunnel.is_closing.load(Ordering::Relaxed) {
            self.sessions
                .forward(&tunnel.session, InstanceEvent::Message(body));
        }
    }

    /// Tells the instances that all of the host's tunnels have closed.
    pub fn host_lost(self: &Arc<Self>) {
        let tunnels = self.clone();
        // The host's session may have ended in the middle of a write to one of these tunnels. That
        // write still holds the lock of the tunnel's client session, and `forward` needs the same
        // lock. To avoid a deadlock, the work runs in a new task.
        span::spawn(async move {
            let open = tunnels.open.lock().take();
            for tunnel in open.into_iter().flat_map(HashMap::into_values) {
                tunnels.sessions.forward(
                    &tunnel.session,
                    InstanceEvent::Closed(ConnectionClose::abnormal()),
                );
            }
        });
    }
}
