//! Serves HTTP while the store is being opened or migrated.
//!
//! The node listens before it is ready, because some clients treat a refused connection or a 503 as
//! final. Liveness and startup probes get a response, so that the node is not restarted. Other
//! requests wait until the node is ready.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use http::Request;
use hyper::body::Incoming;
use muster_http::connection::{
    CloseWithoutResponse, HttpConnection, RequestHandler, ResponseFuture,
};
use muster_http::tcp::LazyTcpListener;
use muster_http::write_timeout::ConnectionAbort;
use muster_platform::environment::Environment;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::text::hex;
use muster_protocol::limits::Limits;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::router;
use super::router::HttpRouter;
use super::tls::without_http2;
use crate::http::api_response::{ApiRejection, ApiResponse};
use crate::http::connection_info::{ConnectionInfo, OpenConnection, SharedConnectionSlot};
use crate::http::connection_slots::ConnectionSlots;
use crate::http::incoming::SmallBodyBudget;
use crate::rest::operations;

/// Accepts connections until the node is ready.
pub struct StartupListener {
    router_sender: watch::Sender<Option<Arc<HttpRouter>>>,
    accepting: JoinHandle<LazyTcpListener>,
}

/// State shared by connections accepted during startup.
#[derive(Clone)]
struct StartupState {
    /// Set when the node is ready.
    router: watch::Receiver<Option<Arc<HttpRouter>>>,
    tls: Option<TlsAcceptor>,
    limits: Arc<Limits>,
    environment: Arc<Environment>,
    stop: CancellationToken,
}

/// A connection that was accepted during startup. Its requests go to the router once the node is
/// ready.
struct StartupConnection {
    startup: StartupState,
    address: IpAddr,
    slot: SharedConnectionSlot,
    /// Counts the connection in the metrics. It is set only after startup, because the metrics do
    /// not exist earlier.
    open_guard: OnceLock<Arc<OpenConnection>>,
}

impl StartupListener {
    /// Starts accepting connections.
    #[must_use]
    pub fn new(
        socket: LazyTcpListener,
        tls: Option<TlsAcceptor>,
        limits: &Limits,
        environment: &Environment,
        stop: CancellationToken,
        connections: TaskTracker,
    ) -> Self {
        let (router_sender, http_router) = watch::channel(None);
        let limits = Arc::new(limits.clone());
        let environment = Arc::new(environment.clone());
        let tls = tls.as_ref().map(without_http2);
        let startup = StartupState {
            router: http_router,
            tls,
            limits,
            environment,
            stop,
        };

        Self {
            router_sender,
            accepting: muster_platform::spawn(accept(socket, startup, connections)),
        }
    }

    /// Releases waiting requests and returns the listener. Fails if the accept task panicked.
    pub async fn finish(
        self,
        http_router: Arc<HttpRouter>,
    ) -> Result<LazyTcpListener, tokio::task::JoinError> {
        self.router_sender.send_replace(Some(http_router));
        self.accepting.await
    }
}

async fn accept(
    socket: LazyTcpListener,
    startup: StartupState,
    connections: TaskTracker,
) -> LazyTcpListener {
    let slots = ConnectionSlots::new(startup.limits.connections_max);
    let mut router_receiver = startup.router.clone();
    loop {
        let (stream, address) = tokio::select! {
            biased;
            // Also resolves if the sender is dropped because startup failed.
            _ = router_receiver.changed() => return socket,
            accepted = socket.accept() => accepted,
        };

        let Some(slot) = slots.try_acquire(None) else {
            continue;
        };

        let handler = Arc::new(StartupConnection {
            startup: startup.clone(),
            address: address.ip(),
            slot: Arc::new(slot),
            open_guard: OnceLock::new(),
        });

        let abort = Arc::new(ConnectionAbort::new(Counter::default()));
        let connection = HttpConnection {
            handler,
            abort,
            stop: startup.stop.clone(),
        };
        connections.spawn(connection.serve(stream, startup.tls.clone()));
    }
}

impl RequestHandler for StartupConnection {
    fn limits(&self) -> &Limits {
        &self.startup.limits
    }

    fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
        abort: Arc<ConnectionAbort>,
    ) -> ResponseFuture {
        Box::pin(async move {
            let StartupState {
                router: http_router,
                limits,
                environment,
                ..
            } = &self.startup;
            let mut http_router = http_router.clone();
            let is_ready = http_router.borrow().is_some();
            if !is_ready && let Some(answer) = probe_response(request.uri().path()) {
                return Ok(answer.render(&hex(&environment.random::<12>()), environment.now()));
            }

            let timeout = Duration::from_millis(limits.store_call_timeout_ms);
            let ready_router =
                match tokio::time::timeout(timeout, http_router.wait_for(Option::is_some)).await {
                    Ok(Ok(http_router)) => http_router.clone(),
                    _ => None,
                };

            // There is no router if startup failed or took too long.
            let http_router = ready_router.ok_or(CloseWithoutResponse)?;
            let open_guard = self
                .open_guard
                .get_or_init(|| Arc::new(OpenConnection::new(http_router.app.clone(), None)))
                .clone();

            let address = self.address;
            let slot = self.slot.clone();
            let peer = ConnectionInfo {
                address,
                slot,
                open_guard,
                abort,
                small_body_budget: SmallBodyBudget::default(),
            };
            router::serve(http_router, request, peer).await
        })
    }
}

/// The response to a liveness or startup probe.
fn probe_response(path: &str) -> Option<ApiResponse> {
    let answer = match path.trim_end_matches('/') {
        "/live" | "/healthz" => operations::liveness_response(),
        "/startup" => operations::startup_response(false),
        "/ready" | "/readyz" => Err(ErrorCode::Starting.into()),
        _ => return None,
    };
    Some(answer.unwrap_or_else(|ApiRejection(refusal)| ApiResponse::refused(refusal)))
}
