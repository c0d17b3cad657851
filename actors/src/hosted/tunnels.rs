//! A host's connections to instances of its own classes, carried by its link. They serve stubs and
//! the host's own port.
//!
//! To the instance a tunnel is a client like any other, so it outlasts sleep and moves. All tunnels
//! share the link, which must not pause for one. So the host asks for room now and then, and a
//! tunnel that runs too far ahead is closed.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use muster_protocol::hosted::edge::Profile;
use muster_protocol::hosted::event::{Body, Closed, Event};
use muster_protocol::hosted::frame::{Class, ToHost, TunnelFrame};
use muster_protocol::hosted::names::Key;
use muster_protocol::wire::websocket::CloseCode;
use parking_lot::Mutex;
use smol_str::SmolStr;

use super::host::Host;
use super::seats::{Peer, Seat, Seats};
use crate::runtime::span;

/// No socket has this URL, so the instance's code knows that the client is its owner's.
const URL: &str = "muster:tunnel";
/// The unhandled messages of a tunnel may exceed the instance's queue by so many of the largest
/// size.
const LARGEST_MESSAGES_MAX: usize = 4;

pub(super) struct Tunnel {
    number: u64,
    host: Weak<Host>,
    seat: Arc<Seat>,
    /// Set once the host was told to close it.
    is_closing: AtomicBool,
    is_waiting: AtomicBool,
}

impl Tunnel {
    pub fn write(&self, body: &Body) {
        let Some(host) = self
            .host
            .upgrade()
            .filter(|_| !self.is_closing.load(Ordering::Relaxed))
        else {
            return;
        };

        if host.is_overloaded() {
            return self.close(
                CloseCode::Overloaded.number(),
                "the client is reading too slowly",
            );
        }

        host.send(&ToHost::TunnelSend {
            s: self.number,
            text: body.as_text(),
            b64: body.as_base64(),
        });
    }

    /// Tells a host that waits that it may send again.
    pub fn resume(&self) {
        if self.is_waiting.swap(false, Ordering::SeqCst)
            && let Some(host) = self.host.upgrade()
        {
            host.send(&ToHost::TunnelReady { s: self.number });
        }
    }

    pub fn close(&self, code: u16, reason: &str) {
        if !self.is_closing.swap(true, Ordering::Relaxed)
            && let Some(host) = self.host.upgrade()
        {
            host.send(&ToHost::TunnelClose {
                s: self.number,
                code,
                reason,
            });
        }
    }
}

pub(super) struct Tunnels {
    seats: Arc<Seats>,
    host: Weak<Host>,
    /// `None` once the host is lost.
    open: Mutex<Option<HashMap<u64, Arc<Tunnel>>>>,
}

impl Tunnels {
    pub fn new(seats: Arc<Seats>, host: Weak<Host>) -> Arc<Self> {
        Arc::new(Self {
            seats,
            host,
            open: Mutex::new(Some(HashMap::new())),
        })
    }

    pub fn handle_frame(
        &self,
        number: u64,
        frame: TunnelFrame,
        classes: &[Class],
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
                if open.len() < self.seats.relay.context.limits.hosted_tunnels_per_host_max {
                    self.seats.add(&tunnel.seat, Event::Connect(Vec::new()));
                    open.insert(number, tunnel);
                } else {
                    tunnel.close(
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
                    self.seats.wake(&tunnel.seat);
                }
            }
            TunnelFrame::Close { code, reason } => {
                if let Some(tunnel) = open.remove(&number) {
                    let closed = Closed {
                        code,
                        reason,
                        clean: code != Closed::abnormal().code,
                        is_error: false,
                    };
                    self.seats.forward(&tunnel.seat, Event::Closed(closed));
                }
            }
        }

        Ok(())
    }

    fn create(&self, number: u64, key: Key, id: SmolStr) -> Arc<Tunnel> {
        let profile = Profile {
            id,
            url: URL.into(),
            raw: true,
            ..Profile::default()
        };

        Arc::new_cyclic(|tunnel| Tunnel {
            number,
            host: self.host.clone(),
            seat: Seat::new(
                self.seats.relay.number(),
                key,
                profile,
                Peer::Tunnel(tunnel.clone()),
            ),
            is_closing: AtomicBool::new(false),
            is_waiting: AtomicBool::new(false),
        })
    }

    fn forward(&self, tunnel: &Tunnel, body: Body) {
        let limits = &self.seats.relay.context.limits;
        let most = limits
            .hosted_message_bytes_max
            .saturating_mul(LARGEST_MESSAGES_MAX)
            .saturating_add(limits.hosted_queue_bytes_max);
        if tunnel.seat.unfinished_bytes() > most {
            tunnel.close(
                CloseCode::Overloaded.number(),
                "too many messages are queued for this agent. Retry later",
            );
        }

        if !tunnel.is_closing.load(Ordering::Relaxed) {
            self.seats.forward(&tunnel.seat, Event::Message(body));
        }
    }

    pub fn host_lost(self: &Arc<Self>) {
        let tunnels = self.clone();
        // Spawned, because a write to one of these tunnels may have lost the host, and still holds
        // the lock of its seat.
        span::spawn(async move {
            let open = tunnels.open.lock().take();
            for tunnel in open.into_iter().flat_map(HashMap::into_values) {
                tunnels
                    .seats
                    .forward(&tunnel.seat, Event::Closed(Closed::abnormal()));
            }
        });
    }
}
