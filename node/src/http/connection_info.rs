//! What handlers know about the connection that a request arrived on.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use muster_http::write_timeout::ConnectionAbort;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::connection_slots::ConnectionSlot;
use super::incoming::SmallBodyBudget;
use crate::app::App;

/// A connection's slot in the node's connection limit. A connection keeps its slot when it is
/// upgraded to a WebSocket.
pub type SharedConnectionSlot = Arc<ConnectionSlot>;

#[derive(Clone)]
pub struct ConnectionInfo {
    /// The remote address, which may be a proxy's.
    pub address: IpAddr,
    pub slot: SharedConnectionSlot,
    /// Counts the connection in the metrics for as long as it is open.
    pub open_guard: Arc<OpenConnection>,
    /// Aborts the connection, or in HTTP/2 only the request.
    pub abort: Arc<ConnectionAbort>,
    pub small_body_budget: SmallBodyBudget,
}

/// Counts a connection in the metrics until it is dropped.
pub struct OpenConnection {
    pub app: Arc<App>,
    /// Each new connection takes one token from the rate limit of its IP address. The address is
    /// kept here so that the token can be refunded. The field is `None` after the refund.
    charged_address: Mutex<Option<IpAddr>>,
}

impl OpenConnection {
    pub fn new(app: Arc<App>, charged_address: Option<IpAddr>) -> Self {
        app.metrics.connections.inc();
        Self {
            app,
            charged_address: Mutex::new(charged_address),
        }
    }

    /// Refunds the rate-limit token that this connection took. Called after authentication has
    /// failed.
    pub fn refund_connection(&self) {
        if let Some(from) = self.charged_address.lock().take() {
            self.app.refund_connection(from);
        }
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.app.metrics.connections.dec();
    }
}

/// Where a request comes from, as handlers see it.
#[derive(Clone)]
pub struct RequestOrigin {
    pub address: std::net::IpAddr,
    /// Whether the request came through a trusted proxy.
    pub is_proxied: bool,
    /// The caller's rate limit and remaining requests, once known.
    pub rate_limit_status: Arc<OnceLock<(u32, u32)>>,
    /// Aborts the connection if the peer stops reading the response.
    pub abort: Arc<ConnectionAbort>,
}

/// Cancelled when the client stops waiting for the response.
#[derive(Clone, Default)]
pub struct ClientDisconnected(pub CancellationToken);
