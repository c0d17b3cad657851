//! Opens connections for hyper-util's client. Each starts as a TCP connection, to which a proxy
//! tunnel and TLS are added if needed.

use std::io::{self, ErrorKind, IoSlice};
use std::pin::Pin;
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::HOST;
use http::{Request, Uri};
use http_body_util::combinators::UnsyncBoxBody;
use hyper::client::conn::http1;
use hyper::rt::{Read, ReadBufCursor, Write};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;

use crate::proxy::{self, Proxy, host_and_port, is_tls};

const RETRY_PAUSE: Duration = Duration::from_millis(100);
const CONNECT_WITHIN: Duration = Duration::from_secs(30);
/// The interval between TCP keepalive probes. A healthy server may send nothing for a long time, so
/// only these probes can detect that its machine is gone.
const PROBE_EVERY: Duration = Duration::from_secs(10);

/// A request's body. Using one type for all bodies means that hyper's connection code is compiled
/// only once.
pub type Body = UnsyncBoxBody<Bytes, io::Error>;
type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// A TLS configuration, or the error from building it. The error is reported only when a connection
/// needs TLS.
type Tls = Result<Arc<ClientConfig>, rustls::Error>;

/// The TLS configuration for an `https` proxy. It trusts only the system's certificates. Any
/// certificates that the caller supplies are used for the target server, not for the proxy.
static PROXY_TLS: LazyLock<Tls> = LazyLock::new(|| tls_config(system_roots()));

/// A TCP stream, a TLS stream or a tunnel. Using one trait object for all three means that hyper's
/// connection code is compiled only once.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// The system's certificates, or those in `SSL_CERT_FILE` and `SSL_CERT_DIR`.
pub fn system_roots() -> RootCertStore {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    roots
}

fn tls_config(roots: RootCertStore) -> Tls {
    // Choose the crypto provider explicitly, because rustls panics if a program links two providers
    // and sets no default.
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map(|builder| Arc::new(builder.with_root_certificates(roots).with_no_client_auth()))
}

#[derive(Clone)]
pub struct Dialer {
    tls: Tls,
    /// The number of times to retry a refused connection.
    pub retries: u32,
    pub connect_within: Duration,
    pub uses_proxy: bool,
    /// Whether unencrypted connections also use a `CONNECT` tunnel through the proxy. WebSockets
    /// need this. Ordinary HTTP requests avoid a tunnel, because many proxies allow tunnels only to
    /// port 443.
    pub always_tunnels: bool,
}

impl Dialer {
    pub fn new(roots: RootCertStore) -> Self {
        let tls = tls_config(roots);
        Self {
            tls,
            retries: 0,
            connect_within: CONNECT_WITHIN,
            uses_proxy: false,
            always_tunnels: false,
        }
    }

    pub fn proxy(&self, target: &Uri) -> io::Result<Option<Proxy>> {
        if self.uses_proxy {
            proxy::from_environment(target)
        } else {
            Ok(None)
        }
    }

    async fn dial(self, target: Uri) -> io::Result<Stream> {
        let proxy = self.proxy(&target)?;
        let mut io = self
            .dial_tcp(proxy.as_ref().map_or(&target, |proxy| &proxy.uri))
            .await?;
        if let Some(proxy) = proxy {
            if is_tls(&proxy.uri) {
                io = start_tls(io, &proxy.uri, PROXY_TLS.clone()).await?;
            }

            let to_proxy = Stream {
                io: TokioIo::new(io),
                ends_at_proxy: true,
            };
            if !self.always_tunnels && !is_tls(&target) {
                return Ok(to_proxy);
            }

            io = tunnel(to_proxy, &proxy, &target)
                .await
                .map_err(io::Error::other)?;
        }

        if is_tls(&target) {
            io = start_tls(io, &target, self.tls).await?;
        }

        Ok(Stream {
            io: TokioIo::new(io),
            ends_at_proxy: false,
        })
    }

    async fn dial_tcp(&self, uri: &Uri) -> io::Result<Box<dyn Io>> {
        let mut retries = self.retries;
        let tcp = loop {
            match TcpStream::connect(host_and_port(uri)).await {
                Err(error) if retries > 0 && error.kind() == ErrorKind::ConnectionRefused => {
                    retries -= 1
                }
                done => break done?,
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        };

        tcp.set_nodelay(true)?;
        SockRef::from(&tcp).set_tcp_keepalive(
            &TcpKeepalive::new()
                .with_time(PROBE_EVERY)
                .with_interval(PROBE_EVERY),
        )?;
        Ok(Box::new(tcp))
    }
}

impl tower_service::Service<Uri> for Dialer {
    type Response = Stream;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Stream>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, target: Uri) -> Self::Future {
        let dialing = timeout(self.connect_within, Box::pin(self.clone().dial(target)));
        Box::pin(async {
            dialing
                .await
                .map_err(|_| io::Error::other("connecting timed out"))?
        })
    }
}

async fn start_tls(stream: Box<dyn Io>, uri: &Uri, tls: Tls) -> io::Result<Box<dyn Io>> {
    let name = ServerName::try_from(host_and_port(uri).0.to_owned()).map_err(io::Error::other)?;
    let tls = TlsConnector::from(tls.map_err(io::Error::other)?);
    Ok(Box::new(tls.connect(name, stream).await?))
}

/// Opens a tunnel with `CONNECT`. hyper-util's `Tunnel` is not used, because it hides the proxy's
/// status code, which distinguishes a blocked host from a host that is down.
async fn tunnel(stream: Stream, proxy: &Proxy, target: &Uri) -> Result<Box<dyn Io>, BoxError> {
    let authority = format!(
        "{}:{}",
        target.host().unwrap_or_default(),
        host_and_port(target).1
    );
    let mut request = Request::connect(&authority)
        .header(HOST, &authority)
        .body(Body::default())?;
    proxy.authorize(request.headers_mut());

    let (mut sender, connection) = http1::handshake(stream).await?;
    tokio::spawn(connection.with_upgrades());
    let response = sender.send_request(request).await?;
    if !response.status().is_success() {
        return Err(format!("the proxy answered HTTP {}", response.status()).into());
    }
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
}

/// When a connection was opened. hyper-util returns this with the error of a request.
#[derive(Clone)]
pub struct OpenedAt(pub Instant);

pub struct Stream {
    io: TokioIo<Box<dyn Io>>,
    /// Whether the connection leads to a forwarding proxy. A proxy needs each request's whole URI,
    /// while a server gets only the path.
    ends_at_proxy: bool,
}

impl Connection for Stream {
    fn connected(&self) -> Connected {
        Connected::new()
            .proxy(self.ends_at_proxy)
            .extra(OpenedAt(Instant::now()))
    }
}

type Polled<T = ()> = Poll<io::Result<T>>;

impl Read for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: ReadBufCursor<'_>,
    ) -> Polled {
        Pin::new(&mut self.io).poll_read(cx, buffer)
    }
}

impl Write for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Polled<usize> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Polled<usize> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Polled {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
