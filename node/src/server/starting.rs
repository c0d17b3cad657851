//! Serves HTTP while the store is being opened or migrated.
//!
//! The node listens first because some clients treat a refused connection or a 503 as final. Liveness and startup
//! probes are answered, so that the node is not restarted; other requests wait until it is ready.

use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::http::places::Places;
use axum::body::Body;
use http::{Request, Response};
use hyper::body::Incoming;
use muster_actors::ports::environment::Environment;
use muster_actors::runtime;
use muster_platform::net::Duplex;
use muster_protocol::base::error_code::ErrorCode;
use muster_protocol::base::text::hex;
use muster_protocol::limits::Limits;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::listener::over_http1;
use super::router;
use super::router::Front;
use super::tls::over_http1_alone;
use crate::http::answer::{Answer, Refused};
use crate::http::incoming::SmallBodies;
use crate::http::peer::{OpenConnection, Peer, Place};
use crate::http::tcp::{Listener, Stream};
use crate::http::write_timeout::ConnectionAbort;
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

/// Connection details that the router needs once the node is ready.
#[derive(Clone)]
struct Caller {
    address: IpAddr,
    place: Place,
    cut: Arc<ConnectionAbort>,
    /// Set once the app, which holds the metrics, exists.
    open: Arc<OnceLock<Arc<OpenConnection>>>,
}

/// Startup failed or took too long. The connection closes without a response, as if nothing were listening.
#[derive(Debug, thiserror::Error)]
#[error("the node is starting")]
struct TooEarly;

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
        let (opened, front) = watch::channel(None);
        let (limits, environment) = (Arc::new(limits.clone()), Arc::new(environment.clone()));
        let tls = tls.as_ref().map(over_http1_alone);
        let startup = StartupState { front, tls, limits, environment, stop };
        Self { opened, accepting: runtime::spawn(accept(socket, startup, connections)) }
    }

    /// Releases waiting requests and returns the listener. Fails if the accept task panicked.
    pub async fn open(self, front: Arc<Front>) -> Result<Listener, tokio::task::JoinError> {
        self.opened.send_replace(Some(front));
        self.accepting.await
    }
}

async fn accept(socket: Listener, startup: StartupState, connections: TaskTracker) -> Listener {
    let places = Places::new(startup.limits.connections_max);
    let mut opened = startup.front.clone();
    loop {
        let (stream, address) = tokio::select! {
            biased;
            // Also resolves if the sender is dropped because startup failed.
            _ = opened.changed() => return socket,
            accepted = socket.accept() => accepted,
        };
        let Some(place) = places.take(None) else { continue };
        let caller = Caller {
            address: address.ip(),
            place: Arc::new(place),
            cut: Arc::new(ConnectionAbort::new(Counter::default())),
            open: Arc::default(),
        };
        connections.spawn(connection(startup.clone(), stream, caller));
    }
}

async fn connection(startup: StartupState, stream: Stream, caller: Caller) {
    let Some(acceptor) = startup.tls.clone() else { return http(startup, stream, caller).await };
    let timeout = Duration::from_millis(startup.limits.handshake_timeout_ms);
    if let Ok(Ok(stream)) = tokio::time::timeout(timeout, acceptor.accept(stream)).await {
        http(startup, stream, caller).await;
    }
}

async fn http(startup: StartupState, stream: impl Duplex + 'static, caller: Caller) {
    let (limits, cut, stop) = (startup.limits.clone(), caller.cut.clone(), startup.stop.clone());
    let answer = move |request| {
        let (startup, caller) = (startup.clone(), caller.clone());
        async move { startup.answer(request, caller).await }
    };
    over_http1(stream, &limits, cut, stop, answer).await;
}

impl StartupState {
    async fn answer(&self, request: Request<Incoming>, caller: Caller) -> Result<Response<Body>, TooEarly> {
        let mut front = self.front.clone();
        let is_open = front.borrow().is_some();
        if !is_open && let Some(answer) = of_probe(request.uri().path()) {
            let id = hex(&self.environment.random::<12>());
            return Ok(answer.render(&id, self.environment.now()));
        }
        let timeout = Duration::from_millis(self.limits.store_call_timeout_ms);
        let opened = match tokio::time::timeout(timeout, front.wait_for(Option::is_some)).await {
            Ok(Ok(front)) => front.clone(),
            _ => None,
        };
        let front = opened.ok_or(TooEarly)?;
        let open = caller.open.get_or_init(|| Arc::new(OpenConnection::new(front.app.clone(), None))).clone();
        let Caller { address, place, cut, .. } = caller;
        let peer = Peer { address, place, open, cut, small_bodies: SmallBodies::default() };
        Ok(Box::pin(router::serve(front, request, peer)).await)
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
