//! Serves one connection with HTTP/1.1, or with HTTP/2 if TLS has negotiated it, and applies the
//! configured limits.
//!
//! A client may close only its sending side of the connection. The server cannot tell such a client
//! from one that has left, so it treats both as disconnected, as RFC 9112 allows. Otherwise, an
//! event stream would stay open after its reader had left.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response};
use hyper::body::{Body as _, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use muster_platform::net::Duplex;
use muster_protocol::limits::Limits;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::read_timeout::{ConnectionActivity, ReadTimeout, TimeoutKind};
use crate::tcp::LazyTcpStream;
use crate::write_timeout::{ConnectionAbort, WriteTimeoutStream};
use crate::{empty, http2};

/// The ALPN id of HTTP/2. WebSockets are offered only over HTTP/1.1, so clients open a separate
/// connection for them.
pub const HTTP2: &[u8] = b"h2";

/// Handles the requests of one connection.
pub trait RequestHandler: Send + Sync {
    fn limits(&self) -> &Limits;

    /// Handles a request. `abort` aborts the connection or, with HTTP/2, only this request.
    fn handle(
        self: Arc<Self>,
        request: Request<Incoming>,
        abort: Arc<ConnectionAbort>,
    ) -> ResponseFuture;

    fn record_failed_handshake(&self) {}
}

pub type ResponseFuture = BoxFuture<'static, Result<Response<Body>, CloseWithoutResponse>>;

/// An error that closes the connection without a response, as if no server were listening.
#[derive(Debug, thiserror::Error)]
#[error("the request was not answered")]
pub struct CloseWithoutResponse;

pub struct HttpConnection {
    pub handler: Arc<dyn RequestHandler>,
    pub abort: Arc<ConnectionAbort>,
    /// Cancelling this token closes the connection once its current requests have finished.
    pub stop: CancellationToken,
}

impl HttpConnection {
    /// Resolves when the connection has closed, was aborted, or was upgraded.
    pub fn serve(self, stream: LazyTcpStream, tls: Option<TlsAcceptor>) -> BoxFuture<'static, ()> {
        match tls {
            None => self.serve_http1(stream),
            Some(acceptor) => Box::pin(self.serve_tls(stream, acceptor)),
        }
    }

    async fn serve_tls(self, stream: LazyTcpStream, acceptor: TlsAcceptor) {
        let timeout = Duration::from_millis(self.handler.limits().handshake_timeout_ms);
        let Ok(Ok(stream)) = Box::pin(tokio::time::timeout(timeout, acceptor.accept(stream))).await
        else {
            return self.handler.record_failed_handshake();
        };
        if stream.get_ref().1.alpn_protocol() == Some(HTTP2) {
            self.serve_http2(stream).await;
        } else {
            self.serve_http1(stream).await;
        }
    }

    /// Adds the write timeout to a stream. Also returns the activity tracker that the stream shares
    /// with its requests.
    fn with_write_timeout<S>(
        &self,
        stream: S,
    ) -> (TokioIo<WriteTimeoutStream<S>>, Arc<ConnectionActivity>) {
        let timeout = Duration::from_millis(self.handler.limits().reader_stall_timeout_ms);
        let activity = Arc::<ConnectionActivity>::default();
        let stream = WriteTimeoutStream::new(stream, timeout, self.abort.clone(), activity.clone());
        (TokioIo::new(stream), activity)
    }

    fn serve_http1(self, stream: impl Duplex + 'static) -> BoxFuture<'static, ()> {
        let (stream, activity) = self.with_write_timeout(stream);
        let Self {
            handler,
            abort,
            stop,
        } = self;
        let limits = handler.limits();
        let read_timeout = ReadTimeout::new(activity.clone(), limits, true);
        let mut builder = http1::Builder::new();

        // hyper's own header timeout is disabled, because it would include the idle time between
        // requests.
        builder
            .header_read_timeout(None)
            .max_headers(limits.http_headers_max)
            .max_header_size(limits.http_head_bytes_max)
            .max_buf_size(limits.http_head_bytes_max);
        let connection_abort = abort.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let in_flight = activity.begin_request(!request.body().is_end_stream());
            let response = handler.clone().handle(request, connection_abort.clone());
            async move {
                response
                    .await
                    .map(|response| response.map(|body| in_flight.until_sent(body)))
            }
        });

        let connection = builder.serve_connection(stream, service).with_upgrades();
        drive(
            connection,
            |connection| connection.graceful_shutdown(),
            abort,
            stop,
            read_timeout,
        )
    }

    fn serve_http2(self, stream: impl Duplex + 'static) -> BoxFuture<'static, ()> {
        let (stream, activity) = self.with_write_timeout(stream);
        let Self {
            handler,
            abort,
            stop,
        } = self;
        let limits = handler.limits();
        let read_timeout = ReadTimeout::new(activity.clone(), limits, false);
        let tasks = http2::RequestExecutor::new(limits);
        let builder = http2::builder(limits, tasks.clone());
        let connection_abort = abort.clone();
        let service = service_fn(move |request: Request<Incoming>| {
            let handler = handler.clone();
            let in_flight = activity.begin_request(!request.body().is_end_stream());
            let is_head = request.method() == Method::HEAD;
            let abort = Arc::new(connection_abort.for_one_request());
            let pacer = tasks.prepare_request(abort.clone());
            async move {
                let response = match http2::normalize_request(request, handler.limits()) {
                    Ok(request) => handler.handle(request, abort).await?,
                    Err(status) => empty(status),
                };
                let response = if is_head {
                    http2::strip_body(response)
                } else {
                    response
                };
                Ok::<_, CloseWithoutResponse>(
                    response.map(|body| in_flight.until_sent(pacer.wrap_body(body))),
                )
            }
        });

        let connection = builder.serve_connection(stream, service);
        drive(
            connection,
            |connection| connection.graceful_shutdown(),
            abort,
            stop,
            read_timeout,
        )
    }
}

/// Timeout for the graceful shutdown of an idle connection.
const IDLE_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a connection until it closes, times out or is aborted. Connection errors are ignored. They
/// are caused by the client, and any failed request has already received an error response.
fn drive<C: Future<Output: Send> + Send + 'static>(
    connection: C,
    shut_down_gracefully: fn(Pin<&mut C>),
    abort: Arc<ConnectionAbort>,
    stop: CancellationToken,
    read_timeout: ReadTimeout,
) -> BoxFuture<'static, ()> {
    let mut connection = Box::pin(connection);
    Box::pin(async move {
        let is_idle = tokio::select! {
            // Poll the connection first, because that updates the activity that the read timeout
            // checks.
            biased;
            _ended = connection.as_mut() => return,
            () = abort.aborted() => return,
            kind = read_timeout => match kind {
                TimeoutKind::Head => return,
                TimeoutKind::Idle => true,
            },
            () = stop.cancelled() => false,
        };

        shut_down_gracefully(connection.as_mut());
        tokio::select! {
            _ended = connection => {}
            () = abort.aborted() => {}
            () = tokio::time::sleep(IDLE_SHUTDOWN_TIMEOUT), if is_idle => {}
        }
    })
}
