//! Accepts connections within the configured limits, and passes their requests to the router.
//!
//! Each connection counts against the rate limit of its address (`limits.connects_per_ip`). If the
//! connection's credential is rejected, the address gets a refund for that connection. Otherwise, a
//! client that keeps retrying with an old key would use up the limit for the other clients at the
//! same address. Refunds have their own rate limit of the same size.

use std::sync::Arc;
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use muster_http::connection::{HttpConnection, RequestHandler, ResponseFuture};
use muster_http::tcp::LazyTcpListener;
use muster_http::write_timeout::ConnectionAbort;
use muster_protocol::limits::Limits;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::router::{self, HttpRouter};
use crate::addresses::limit_key;
use crate::app::App;
use crate::http::connection_info::{ConnectionInfo, OpenConnection};
use crate::http::connection_slots::ConnectionSlots;
use crate::http::incoming::SmallBodyBudget;

/// A node that is at its connection limit still accepts a few extra connections, so that health
/// probes can reach it. The node cannot tell in advance whether a connection is a probe. Each extra
/// connection is therefore closed after this time, so that ordinary clients cannot keep the probes
/// out.
const PROBE_CONNECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Accepts connections until `stop` is cancelled. Open connections then finish their requests.
pub async fn serve(
    http_router: Arc<HttpRouter>,
    listener: LazyTcpListener,
    tls: Option<TlsAcceptor>,
    stop: CancellationToken,
    connections: TaskTracker,
) {
    let app = http_router.app.clone();
    let slots = ConnectionSlots::new(app.config.limits.connections_max);
    loop {
        let (stream, address) = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let remote_ip = address.ip();

        // A trusted proxy carries many clients, so per-address limits do not apply to it.
        let is_proxy = app.trusted_proxies.contains(remote_ip.to_canonical());
        let charged_address = if is_proxy { None } else { Some(remote_ip) };
        let is_over_rate = charged_address.is_some_and(|ip| !app.may_connect(ip));
        let limited_address = charged_address
            .filter(|ip| app.is_limited(*ip))
            .map(limit_key);
        let slot = match slots.try_acquire(limited_address) {
            Some(slot) if !is_over_rate => Arc::new(slot),
            _ => {
                count_refusal(&app, if is_over_rate { "rate" } else { "full" });
                continue;
            }
        };

        let is_probe_only = slot.is_probe_only;
        let open_guard = Arc::new(OpenConnection::new(app.clone(), charged_address));
        let abort = Arc::new(ConnectionAbort::new(
            app.core.metrics.readers_stalled.clone(),
        ));
        let peer = ConnectionInfo {
            address: remote_ip,
            slot,
            open_guard,
            abort: abort.clone(),
            small_body_budget: SmallBodyBudget::default(),
        };

        let handler = Arc::new(ConnectionHandler {
            router: http_router.clone(),
            peer,
        });
        let mut serving = HttpConnection {
            handler,
            abort,
            stop: stop.clone(),
        }
        .serve(stream, tls.clone());

        if is_probe_only {
            count_refusal(&app, "full");
            serving = Box::pin(async {
                tokio::time::timeout(PROBE_CONNECTION_TIMEOUT, serving)
                    .await
                    .unwrap_or(())
            });
        }

        connections.spawn(serving);
    }
}

fn count_refusal(app: &App, reason: &'static str) {
    app.metrics
        .connections_refused
        .get_or_create(&[("reason", reason)])
        .inc();
}

struct ConnectionHandler {
    router: Arc<HttpRouter>,
    peer: ConnectionInfo,
}

impl RequestHandler for ConnectionHandler {
    fn limits(&self) -> &Limits {
        &self.router.app.config.limits
    }

    fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
        abort: Arc<ConnectionAbort>,
    ) -> ResponseFuture {
        router::serve(
            self.router.clone(),
            request,
            ConnectionInfo {
                abort,
                ..self.peer.clone()
            },
        )
    }

    fn record_failed_handshake(&self) {
        count_refusal(&self.router.app, "tls");
    }
}
