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
use muster_actors::ports::environment::Environment;
use muster_actors::runtime;
use muster_http::connection::{Connection, Handler, ResponseFuture, Unanswered};
use muster_http::tcp::Listener;
use muster_http::write_timeout::ConnectionAbort;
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
use super::router::Front;
use super::tls::over_http1_alone;
use crate::http::answer::{Answer, Refused};
use crate::http::incoming::SmallBodies;
use crate::http::peer::{OpenConnection, Peer, Place};
use crate::http::places::Places;
use crate::rest::operations;

/// Accepts connections until the node is ready.
pub struct StartupListener {
    opened: watch::Sender<Option<Arc<Front>>>,
    accepting: JoinHandle<Listener>,
}

/// State shared by connections accepted during startup.
#[derive(Clone)]
struct StartupState {
    /// Set when the node is ready.
    front: watch::Receiver<Option<Arc<Front>>>,
    tls: Option<TlsAcceptor>,
    limits: Arc<Limits>,
    environment: Arc<Environment>,
    stop: CancellationToken,
}

/// A connection that was accepted during startup. Its requests go to the router once the node is
/// ready.
struct Caller {
    startup: StartupState,
    address: IpAddr,
    place: Place,
    /// Set once the app, which holds the metrics, exists.
    open: OnceLock<Arc<OpenConnection>>,
}

impl StartupListener {
    /// Starts accepting connections.
    #[must_use]
    pub fn new(
        socket: Listener,
        tls: Option<TlsAcceptor>,
        limits: &Limits,
        environment: &Environment,
        stop: CancellationToken,
        connections: TaskTracker,
    ) -> Self {
        let (router_sender, http_router) = watch::channel(None);
        let limits = Arc::new(limits.clone());
        let environment = Arc::new(environment.clone());
        let tls = tls.as_ref().map(over_http1_alone);
        let startup = StartupState {
            front: http_router,
            tls,
            limits,
            environment,
            stop,
        };

        Self {
            opened: router_sender,
            accepting: runtime::spawn(accept(socket, startup, connections)),
        }
    }

    /// Releases waiting requests and returns the listener. Fails if the accept task panicked.
    pub async fn open(self, http_router: Arc<Front>) -> Result<Listener, tokio::task::JoinError> {
        self.opened.send_replace(Some(http_router));
        self.accepting.await
    }
}

async fn accept(socket: Listener, startup: StartupState, connections: TaskTracker) -> Listener {
    let slots = Places::new(startup.limits.connections_max);
    let mut router_receiver = startup.front.clone();
    loop {
        let (stream, address) = tokio::select! {
            biased;
            // Also resolves if the sender is dropped because startup failed.
            _ = router_receiver.changed() => return socket,
            accepted = socket.accept() => accepted,
        };

        let Some(slot) = slots.take(None) else {
            continue;
        };

        let handler = Arc::new(Caller {
            startup: startup.clone(),
            address: address.ip(),
            place: Arc::new(slot),
            open: OnceLock::new(),
        });

        let abort = Arc::new(ConnectionAbort::new(Counter::default()));
        let connection = Connection {
            handler,
            cut: abort,
            stop: startup.stop.clone(),
        };
        connections.spawn(connection.serve(stream, startup.tls.clone()));
    }
}

impl Handler for Caller {
    fn limits(&self) -> &Limits {
        &self.startup.limits
    }

    fn answer(
        self: Arc<Self>,
        request: Request<Incoming>,
        abort: Arc<ConnectionAbort>,
    ) -> ResponseFuture {
        Box::pin(async move {
            let StartupState {
                front: http_router,
                limits,
                environment,
                ..
            } = &self.startup;
            let mut http_router = http_router.clone();
            let is_ready = http_router.borrow().is_some();
            if !is_ready && let Some(answer) = of_probe(request.uri().path()) {
                return Ok(answer.render(&hex(&environment.random::<12>()), environment.now()));
            }

            let timeout = Duration::from_millis(limits.store_call_timeout_ms);
            let ready_router =
                match tokio::time::timeout(timeout, http_router.wait_for(Option::is_some)).await {
                    Ok(Ok(http_router)) => http_router.clone(),
                    _ => None,
                };

            // There is no router if startup failed or took too long.
            let http_router = ready_router.ok_or(Unanswered)?;
            let open_guard = self
                .open
                .get_or_init(|| Arc::new(OpenConnection::new(http_router.app.clone(), None)))
                .clone();

            let address = self.address;
            let slot = self.place.clone();
            let peer = Peer {
                address,
                place: slot,
                open: open_guard,
                cut: abort,
                small_bodies: SmallBodies::default(),
            };
            router::serve(http_router, request, peer).await
        })
    }
}

/// The response to a liveness or startup probe.
fn of_probe(path: &str) -> Option<Answer> {
    let answer = match path.trim_end_matches('/') {
        "/live" | "/healthz" => operations::is_live(),
        "/startup" => operations::has_started(false),
        "/ready" | "/readyz" => Err(ErrorCode::Starting.into()),
        _ => return None,
    };
    Some(answer.unwrap_or_else(|Refused(refusal)| Answer::refused(refusal)))
}
