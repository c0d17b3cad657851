//! Sends HTTP/1.1 requests to any server with `reqwest`.

mod proxy;
mod tunnel;

use std::collections::HashMap;
use std::error::Error;
use std::io::{self, ErrorKind};
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::UPGRADE;
use http::{Request, Response, Uri};
use parking_lot::Mutex;
use reqwest::{Body, Client, redirect, retry};
use rustls::{ClientConfig, RootCertStore};
use tokio::runtime::{Handle, Id};

use self::proxy::{Proxy, is_tls};

const RETRIES_WHILE_STARTING: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CONNECT_WITHIN: Duration = Duration::from_secs(30);
/// The interval between TCP keepalive probes. A healthy server may send nothing for a long time, so
/// only these probes can detect that its machine is gone.
const PROBE_EVERY: Duration = Duration::from_secs(10);
/// How long an idle connection stays in the pool. Common servers (Node, uvicorn and llama.cpp)
/// close an idle connection after 5 s, so the pool drops it sooner. Otherwise a POST could be sent
/// just as the server closes the connection. That POST would fail, and could not safely be retried.
const IDLE_MAX: Duration = Duration::from_secs(4);
const IDLE_CONNECTIONS_MAX: usize = 64;
/// The maximum number of Tokio runtimes that keep a connection pool. This limits memory use in a
/// program that starts a new runtime for each call.
const RUNTIMES_MAX: usize = 64;

pub type ResponseBody = Body;

#[must_use]
pub fn is_http(uri: &Uri) -> bool {
    matches!(uri.scheme_str(), Some("http" | "https")) && uri.authority().is_some()
}

/// Formats an error together with its sources. hyper's own message is often only "connection
/// error".
#[must_use]
pub fn with_causes(error: &dyn Error) -> String {
    error.source().map_or_else(
        || error.to_string(),
        |cause| format!("{error}: {}", with_causes(cause)),
    )
}

/// The system's certificates, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub(crate) fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

/// A pooled HTTP client. Clones share their connections.
#[derive(Clone)]
pub struct Connector {
    roots: Arc<RootCertStore>,
    /// The error describes a malformed proxy variable, and fails each request.
    proxy: Result<Option<Arc<Proxy>>, String>,
    /// The number of times to retry a refused connection.
    retries: u32,
    connect_within: Duration,
    /// Each Tokio runtime has its own pool, because a connection makes progress only on the runtime
    /// that opened it. With a shared pool, a handler that blocks one runtime would also stall
    /// requests from other runtimes.
    clients: Arc<Mutex<HashMap<Id, Client>>>,
}

impl Connector {
    /// Creates a connector that uses no proxy.
    #[must_use]
    pub fn new(roots: RootCertStore) -> Self {
        Self {
            roots: Arc::new(roots),
            proxy: Ok(None),
            retries: 0,
            connect_within: CONNECT_WITHIN,
            clients: Arc::default(),
        }
    }

    /// Returns a connector that retries refused connections, for a server that may still be
    /// starting.
    #[must_use]
    pub fn waiting(self) -> Self {
        Self {
            retries: RETRIES_WHILE_STARTING,
            ..self
        }
    }

    /// Returns a connector that uses the proxy which the environment variables name for `server`.
    #[must_use]
    pub fn with_proxy_for(self, server: &Uri) -> Self {
        let proxy = proxy::from_environment(server).map(|proxy| proxy.map(Arc::new));
        // A caller supplies no certificates for an unencrypted server, but its proxy may need them.
        let needs_roots =
            self.roots.is_empty() && matches!(&proxy, Ok(Some(proxy)) if is_tls(&proxy.uri));
        Self {
            roots: if needs_roots {
                Arc::new(system_roots())
            } else {
                self.roots
            },
            proxy,
            clients: Arc::default(),
            ..self
        }
    }

    pub(crate) fn without_proxy(self) -> Self {
        Self {
            proxy: Ok(None),
            clients: Arc::default(),
            ..self
        }
    }

    pub(crate) fn connecting_within(self, connect_within: Duration) -> Self {
        Self {
            connect_within,
            clients: Arc::default(),
            ..self
        }
    }

    /// Fails if a proxy variable is malformed.
    pub(crate) fn proxy(&self) -> io::Result<Option<&Proxy>> {
        match &self.proxy {
            Ok(proxy) => Ok(proxy.as_deref()),
            Err(message) => Err(io::Error::new(ErrorKind::InvalidInput, message.clone())),
        }
    }

    /// Returns " through the proxy HOST:PORT" for use in an error message, or an empty string if no
    /// proxy is used.
    #[must_use]
    pub fn route(&self) -> String {
        match &self.proxy {
            Ok(Some(proxy)) => format!(" through the proxy {}", proxy.address()),
            _ => String::new(),
        }
    }

    /// Makes later requests use new connections. Requests in progress are not affected.
    pub fn discard_connections(&self) {
        self.clients.lock().clear();
    }

    /// Sends a request with an absolute URI. Dropping the response before its end closes the
    /// connection.
    pub fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Body>>> {
        Box::pin(async move {
            for _ in 0..self.retries {
                match self.send_once(request.clone().map(Body::from)).await {
                    Err(error) if error.kind() == ErrorKind::ConnectionRefused => {}
                    sent => return sent,
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            self.send_once(request.map(Body::from)).await
        })
    }

    /// Like [`Self::send`], but the body can be a stream, and a refused connection is not retried.
    pub(crate) async fn send_once(&self, request: Request<Body>) -> io::Result<Response<Body>> {
        let is_upgrade = request.headers().contains_key(UPGRADE);
        let client = match self.proxy()? {
            Some(proxy) if is_upgrade && !is_tls(request.uri()) => {
                let sending = tunnel::send(proxy, self.tls_config()?, request);
                return Box::pin(sending).await.map_err(|error| describe(&*error));
            }
            // A WebSocket keeps its connection, so it does not take one from the pool.
            _ if is_upgrade => self.new_client()?,
            _ => self.pooled_client()?,
        };

        let request = request.try_into().map_err(to_io_error)?;
        let response = client.execute(request).await.map_err(to_io_error)?;
        Ok(response.into())
    }

    fn pooled_client(&self) -> io::Result<Client> {
        let runtime = Handle::current().id();
        let mut clients = self.clients.lock();
        if let Some(client) = clients.get(&runtime) {
            return Ok(client.clone());
        }

        if clients.len() >= RUNTIMES_MAX {
            clients.clear();
        }
        let client = self.new_client()?;
        clients.insert(runtime, client.clone());
        Ok(client)
    }

    fn new_client(&self) -> io::Result<Client> {
        let mut builder = Client::builder()
            .tls_backend_preconfigured(self.tls_config()?)
            .http1_only()
            // A redirect could take a credential, or the user's data, to another server.
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .connect_timeout(self.connect_within)
            .tcp_nodelay(true)
            .tcp_keepalive(PROBE_EVERY)
            .tcp_keepalive_interval(PROBE_EVERY)
            .pool_idle_timeout(IDLE_MAX)
            .pool_max_idle_per_host(IDLE_CONNECTIONS_MAX)
            .no_proxy();

        // By default, `reqwest` cuts off a busy server that reads nothing for 30 s.
        #[cfg(target_os = "linux")]
        {
            builder = builder.tcp_user_timeout(None);
        }
        if let Some(proxy) = self.proxy()? {
            builder = builder.proxy(proxy.for_client().map_err(to_io_error)?);
        }
        builder.build().map_err(to_io_error)
    }

    fn tls_config(&self) -> io::Result<ClientConfig> {
        // Choose the crypto provider explicitly, because rustls panics if a program links two
        // providers and sets no default.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(io::Error::other)?;
        Ok(builder
            .with_root_certificates(self.roots.clone())
            .with_no_client_auth())
    }
}

fn to_io_error(error: reqwest::Error) -> io::Error {
    let error = error.without_url();
    if error.is_connect() && error.is_timeout() {
        return io::Error::new(ErrorKind::TimedOut, "connecting timed out");
    }
    describe(&error)
}

/// Reduces an error to its first cause. The other errors in the chain only name the layers of the
/// HTTP client, as in "client error (Connect)".
fn describe(error: &(dyn Error + 'static)) -> io::Error {
    let chain = iter::successors(Some(error), |error| (*error).source());
    let cause = chain.last().unwrap_or(error);
    let kind = cause
        .downcast_ref()
        .map_or(ErrorKind::Other, io::Error::kind);
    io::Error::new(kind, cause.to_string())
}

#[cfg(test)]
mod tests;
