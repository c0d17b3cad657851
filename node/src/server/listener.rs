//! Accepts connections and serves HTTP/1.1, or HTTP/2 where TLS negotiated it, within the bounds of `limits`.
//!
//! A connection refused for its credential gets its `limits.connects_per_ip` token back, within a second budget of the
//! same size. Clients retrying with an old key thus do not starve others behind the same address.
//!
//! A half-closed connection counts as a disconnect (RFC 9112 leaves this to the server). Otherwise every event stream
//! whose reader has left would stay open.

use std::convert::Infallible;
use std::future::Future;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{Method, Request, Response};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use muster_platform::net::Duplex;
use muster_protocol::limits::Limits;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::router::Front;
use super::{http2, router, tls};
use crate::addresses::limit_key;
use crate::http::incoming::SmallBodies;
use crate::http::peer::{OpenConnection, Peer};
use crate::http::places::Places;
use crate::http::read_timeout::{ConnectionActivity, ReadTimeout, TimeoutKind};
use crate::http::tcp::{Listener, Stream};
use crate::http::write_timeout::{ConnectionAbort, WriteTimeoutStream};

/// Accepts until `stop`, then lets the connections finish their requests.
pub async fn serve(
    front: Arc<Front>,
    listener: Listener,
    tls: Option<TlsAcceptor>,
    stop: CancellationToken,
    connections: TaskTracker,
) {
    let app = front.app.clone();
    let places = Places::new(app.config.limits.connections_max);
    loop {
        let (stream, address) = tokio::select! {
            () = stop.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let from = address.ip();
        let counted = Some(from).filter(|from| !app.trusted_proxies.contains(from.to_canonical()));
        let refused = counted.filter(|from| !app.may_connect(*from)).map(|_| "rate");
        let place = match (refused, places.take(counted.filter(|from| app.is_limited(*from)).map(limit_key)))
        {
            (None, Some(place)) => Arc::new(place),
            (reason, _) => {
                let reason = [("reason", reason.unwrap_or("full"))];
                app.metrics.connections_refused.get_or_create(&reason).inc();
                continue;
            }
        };
        let open = Arc::new(OpenConnection::new(app.clone(), counted));
        let cut = Arc::new(ConnectionAbort::new(app.core.metrics.readers_stalled.clone()));
        let peer = Peer { address: from, place, open, cut, small_bodies: SmallBodies::default() };
        let (front, stop) = (front.clone(), stop.clone());
        // Two kinds of task: the state of TLS and HTTP/2 is several times that of plain HTTP/1.1, and a task's state is
        // copied on its way to the runtime.
        match &tls {
            _ if peer.place.is_spare => connections.spawn(briefly(front, stream, tls.clone(), peer, stop)),
            None => connections.spawn(http1(front, stream, peer, stop)),
            Some(acceptor) => connections.spawn(over_tls(front, stream, acceptor.clone(), peer, stop)),
        };
    }
}

/// Serves a connection that may be a probe, for so short a time that others cannot keep probes out.
async fn briefly(
    front: Arc<Front>,
    stream: Stream,
    tls: Option<TlsAcceptor>,
    peer: Peer,
    stop: CancellationToken,
) {
    const PROBE_WITHIN: Duration = Duration::from_secs(1);
    front.app.metrics.connections_refused.get_or_create(&[("reason", "full")]).inc();
    let _over = match tls {
        Some(acceptor) => {
            Box::pin(tokio::time::timeout(PROBE_WITHIN, over_tls(front, stream, acceptor, peer, stop))).await
        }
        None => Box::pin(tokio::time::timeout(PROBE_WITHIN, http1(front, stream, peer, stop))).await,
    };
}

async fn over_tls(
    front: Arc<Front>,
    stream: Stream,
    acceptor: TlsAcceptor,
    peer: Peer,
    stop: CancellationToken,
) {
    let timeout = Duration::from_millis(front.app.config.limits.handshake_timeout_ms);
    let Ok(Ok(stream)) = Box::pin(tokio::time::timeout(timeout, acceptor.accept(stream))).await else {
        front.app.metrics.connections_refused.get_or_create(&[("reason", "tls")]).inc();
        return;
    };
    if stream.get_ref().1.alpn_protocol() == Some(tls::HTTP2) {
        Box::pin(http2(front, stream, peer, stop)).await;
    } else {
        Box::pin(http1(front, stream, peer, stop)).await;
    }
}

/// Wraps a stream with a write timeout, and returns the activity tracker that it shares with its requests.
fn patient<S>(
    limits: &Limits,
    stream: S,
    cut: &Arc<ConnectionAbort>,
) -> (TokioIo<WriteTimeoutStream<S>>, Arc<ConnectionActivity>) {
    let timeout = Duration::from_millis(limits.reader_stall_timeout_ms);
    let activity = Arc::<ConnectionActivity>::default();
    (TokioIo::new(WriteTimeoutStream::new(stream, timeout, cut.clone(), activity.clone())), activity)
}

async fn http1(front: Arc<Front>, stream: impl Duplex + 'static, peer: Peer, stop: CancellationToken) {
    let (app, cut) = (front.app.clone(), peer.cut.clone());
    let answer = move |request| {
        let (front, peer) = (front.clone(), peer.clone());
        async move { Ok::<_, Infallible>(router::serve(front, request, peer).await) }
    };
    over_http1(stream, &app.config.limits, cut, stop, answer).await;
}

/// Serves HTTP/1.1 until the connection closes or is aborted.
pub(super) async fn over_http1<S, F, E>(
    stream: S,
    limits: &Limits,
    cut: Arc<ConnectionAbort>,
    stop: CancellationToken,
    answer: impl Fn(Request<Incoming>) -> F,
) where
    S: Duplex + 'static,
    F: Future<Output = Result<Response<Body>, E>>,
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (stream, activity) = patient(limits, stream, &cut);
    let read_timeout = ReadTimeout::new(activity.clone(), limits, true);
    let mut builder = http1::Builder::new();
    // hyper's header timeout would include the idle time between requests.
    builder
        .header_read_timeout(None)
        .max_headers(limits.http_headers_max)
        .max_buf_size(limits.http_head_bytes_max);
    let service = service_fn(|request: Request<Incoming>| {
        let in_work = activity.begin(!request.body().is_end_stream());
        let answered = answer(request);
        async move { answered.await.map(|response| response.map(|body| in_work.until_sent(body))) }
    });
    let connection = pin!(builder.serve_connection(stream, service).with_upgrades());
    drive_connection(connection, |connection| connection.graceful_shutdown(), cut, stop, read_timeout).await;
}

async fn http2(front: Arc<Front>, stream: impl Duplex + 'static, peer: Peer, stop: CancellationToken) {
    let limits = &front.app.config.limits;
    let (stream, activity) = patient(limits, stream, &peer.cut);
    let read_timeout = ReadTimeout::new(activity.clone(), limits, false);
    let tasks = http2::Tasks::new(limits);
    let builder = http2::builder(limits, tasks.clone());
    let cut = peer.cut.clone();
    let service = service_fn(move |request: Request<Incoming>| {
        let (front, mut peer) = (front.clone(), peer.clone());
        let in_work = activity.begin(!request.body().is_end_stream());
        let is_head = request.method() == Method::HEAD;
        peer.cut = Arc::new(ConnectionAbort::new(front.app.core.metrics.readers_stalled.clone()));
        let answering = tasks.announce(peer.cut.clone());
        async move {
            let response: Response<Body> = match http2::received(request, &front.app.config.limits) {
                Ok(request) => router::serve(front, request, peer).await,
                Err(refused) => *refused,
            };
            let response = if is_head { http2::head_alone(response) } else { response };
            let response = response.map(|body| in_work.until_sent(answering.portions(body)));
            Ok::<_, Infallible>(response)
        }
    });
    let connection = pin!(builder.serve_connection(stream, service));
    drive_connection(connection, |connection| connection.graceful_shutdown(), cut, stop, read_timeout).await;
}

/// Timeout for the graceful shutdown of an idle connection.
const CLOSING: Duration = Duration::from_secs(10);

/// Runs a connection until it closes, times out or is aborted. Connection errors are ignored: they come from the peer,
/// and failed requests have already been answered.
async fn drive_connection<C: Future>(
    mut connection: Pin<&mut C>,
    close: impl Fn(Pin<&mut C>),
    cut: Arc<ConnectionAbort>,
    stop: CancellationToken,
    read_timeout: ReadTimeout,
) {
    let is_idle = tokio::select! {
        // Poll I/O first, because the read timeout depends on its activity.
        biased;
        _ended = connection.as_mut() => return,
        () = cut.done() => return,
        still = read_timeout => match still {
            TimeoutKind::Head => return,
            TimeoutKind::Idle => true,
        },
        () = stop.cancelled() => false,
    };
    close(connection.as_mut());
    tokio::select! {
        _ended = connection => {}
        () = cut.done() => {}
        () = tokio::time::sleep(CLOSING), if is_idle => {}
    }
}
