//! Sends HTTP/1.1 requests to any server with hyper-util's pooled client, and decides which failed
//! requests are retried.

use std::collections::HashMap;
use std::error::Error as _;
use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{HOST, HeaderValue, UPGRADE};
use http::{Extensions, Request, Response, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::client::legacy::connect::capture_connection;
use hyper_util::client::legacy::{Client, Error};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use parking_lot::Mutex;
use rustls::RootCertStore;
use tokio::runtime::{Handle, Id};
use tokio::time::Instant;

use crate::dialer::{Body, Dialer, OpenedAt};
use crate::proxy::is_tls;

const RETRIES_WHILE_STARTING: u32 = 20;
/// How long an idle connection stays in the pool. Common servers (Node, uvicorn and llama.cpp)
/// close an idle connection after 5 s, so the pool drops it sooner. Otherwise a POST could be sent
/// just as the server closes the connection. That POST would fail, and could not safely be retried.
const IDLE_MAX: Duration = Duration::from_secs(4);
const IDLE_CONNECTIONS_MAX: usize = 64;
/// The maximum number of Tokio runtimes that keep a connection pool. This limits memory use in a
/// program that starts a new runtime for each call.
const RUNTIMES_MAX: usize = 64;

pub type ResponseBody = Incoming;

#[must_use]
pub fn is_http(uri: &Uri) -> bool {
    matches!(uri.scheme_str(), Some("http" | "https")) && uri.authority().is_some()
}

/// Formats an error together with its sources. hyper's own message is often only "connection
/// error".
#[must_use]
pub fn with_causes(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(
        || error.to_string(),
        |cause| format!("{error}: {}", with_causes(cause)),
    )
}

/// A pooled HTTP client. Clones share their connections.
#[derive(Clone)]
pub struct Connector {
    dialer: Dialer,
    /// Each Tokio runtime has its own pool, because a connection makes progress only on the runtime
    /// that opened it. With a shared pool, a handler that blocks one runtime would also stall
    /// requests from other runtimes.
    clients: Arc<Mutex<HashMap<Id, Client<Dialer, Body>>>>,
}

impl Connector {
    #[must_use]
    pub fn new(roots: RootCertStore) -> Self {
        Self {
            dialer: Dialer::new(roots),
            clients: Arc::default(),
        }
    }

    /// Returns a connector that retries refused connections, for a server that may still be
    /// starting.
    #[must_use]
    pub fn waiting(self) -> Self {
        self.reconfigured(|dialer| dialer.retries = RETRIES_WHILE_STARTING)
    }

    /// Sets whether to use the proxy from the environment variables. The default is false.
    #[must_use]
    pub fn using_proxy(self, uses_proxy: bool) -> Self {
        self.reconfigured(|dialer| dialer.uses_proxy = uses_proxy)
    }

    pub(crate) fn connecting_within(self, connect_within: Duration) -> Self {
        self.reconfigured(|dialer| dialer.connect_within = connect_within)
    }

    /// Returns a connector with a changed dialer. It starts with empty pools, because the existing
    /// pools keep a copy of the old dialer.
    fn reconfigured(mut self, change: impl FnOnce(&mut Dialer)) -> Self {
        change(&mut self.dialer);
        Self {
            dialer: self.dialer,
            clients: Arc::default(),
        }
    }

    /// Returns " through the proxy HOST:PORT" for use in an error message, or an empty string if no
    /// proxy is used.
    #[must_use]
    pub fn route(&self, target: &Uri) -> String {
        let Ok(Some(proxy)) = self.dialer.proxy(target) else {
            return String::new();
        };
        proxy
            .uri
            .authority()
            .map(|address| format!(" through the proxy {address}"))
            .unwrap_or_default()
    }

    /// Sends a request with an absolute URI. Dropping the response before its end closes the
    /// connection.
    pub fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Incoming>>> {
        Box::pin(async move {
            let (head, content) = request.into_parts();
            let body = || {
                Full::new(content.clone())
                    .map_err(|never| match never {})
                    .boxed_unsync()
            };
            self.exchange(Request::from_parts(head, ()), &body).await
        })
    }

    /// Like [`Self::send`], with a streamed body. `body` is called again if the request is
    /// repeated.
    pub(crate) fn send_body<'a>(
        &'a self,
        request: Request<()>,
        body: &'a (dyn Fn() -> Body + Sync),
    ) -> BoxFuture<'a, io::Result<Response<Incoming>>> {
        Box::pin(self.exchange(request, body))
    }

    async fn exchange(
        &self,
        mut request: Request<()>,
        body: &(dyn Fn() -> Body + Sync),
    ) -> io::Result<Response<Incoming>> {
        // Set the `Host` header here, so that it keeps an explicit default port such as `:80`.
        // hyper-util would omit that port.
        let authority = request.uri().authority().ok_or(ErrorKind::InvalidInput)?;
        let host = HeaderValue::from_str(authority.as_str()).map_err(io::Error::other)?;
        request.headers_mut().entry(HOST).or_insert(host);
        if request.headers().contains_key(UPGRADE) {
            let unshared = self
                .clone()
                .reconfigured(|dialer| dialer.always_tunnels = true);
            return unshared
                .send_once(request.map(|()| body()))
                .await
                .map_err(to_io_error);
        }

        // Add the proxy's credentials only to plain HTTP requests. A TLS request passes through the
        // proxy unchanged, so the target server would see them.
        if !is_tls(request.uri())
            && let Some(proxy) = self.dialer.proxy(request.uri())?
        {
            proxy.authorize(request.headers_mut());
        }

        let started = Instant::now();
        match self.send_once(request.clone().map(|()| body())).await {
            // A read-only request has failed on a reused connection, so it is safe to retry.
            // hyper-util itself retries only if no part of the request was written. Drop the pool
            // before retrying, because the server may have closed the other idle connections as
            // well.
            Err(error) if request.method().is_safe() && was_opened_before(&error, started) => {
                self.clients.lock().remove(&Handle::current().id());
                self.send_once(request.map(|()| body()))
                    .await
                    .map_err(to_io_error)
            }
            sent => sent.map_err(to_io_error),
        }
    }

    async fn send_once(&self, mut request: Request<Body>) -> Result<Response<Incoming>, Error> {
        let connection = capture_connection(&mut request);
        let response = self.client().request(request).await?;
        // Do not reuse the connection after an error response, because many servers then close it
        // without notice.
        if !response.status().is_success()
            && let Some(connected) = &*connection.connection_metadata()
        {
            connected.poison();
        }
        Ok(response)
    }

    fn client(&self) -> Client<Dialer, Body> {
        let mut clients = self.clients.lock();
        if clients.len() > RUNTIMES_MAX {
            clients.clear();
        }

        let client = clients.entry(Handle::current().id()).or_insert_with(|| {
            Client::builder(TokioExecutor::new())
                .pool_timer(TokioTimer::new())
                .pool_idle_timeout(IDLE_MAX)
                .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
                .build(self.dialer.clone())
        });
        client.clone()
    }
}

/// Whether the connection on which a request failed is older than `instant`.
fn was_opened_before(error: &Error, instant: Instant) -> bool {
    let Some(connected) = error.connect_info() else {
        return false;
    };
    let mut extras = Extensions::new();
    connected.get_extras(&mut extras);
    extras
        .get::<OpenedAt>()
        .is_some_and(|opened| opened.0 < instant)
}

/// The inner error of a request for which no connection could be opened.
#[derive(Debug)]
struct ConnectFailure(String);

impl fmt::Display for ConnectFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConnectFailure {}

/// Returns whether a request has failed before any part of it was sent.
pub(crate) fn is_connect_failure(error: &io::Error) -> bool {
    matches!(error.get_ref(), Some(inner) if inner.is::<ConnectFailure>())
}

/// Converts the error to its cause, which omits hyper-util's unhelpful prefix, such as "client
/// error (Connect)".
fn to_io_error(error: Error) -> io::Error {
    let cause = error.source().unwrap_or(&error);
    let kind = cause
        .downcast_ref()
        .map_or(ErrorKind::Other, io::Error::kind);
    let message = with_causes(cause);

    if error.is_connect() {
        io::Error::new(kind, ConnectFailure(message))
    } else {
        io::Error::new(kind, message)
    }
}

#[cfg(test)]
mod tests;
