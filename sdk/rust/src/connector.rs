//! Opens HTTP/1.1 connections to any server, with or without TLS.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{HOST, HeaderValue};
use http::{Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Connection attempts, and the pause between them, while waiting for a server that is starting.
const TRIES: u32 = 20;
const PAUSE: Duration = Duration::from_millis(100);
/// A server may be silent for long, so only TCP's own probes notice that its machine is gone.
const PROBE_EVERY: Duration = Duration::from_secs(10);

pub type ResponseBody = Incoming;

/// A TCP or a TLS stream. Behind one type, hyper's connection is compiled once.
trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

#[must_use]
pub fn is_http(uri: &Uri) -> bool {
    matches!(uri.scheme_str(), Some("http" | "https")) && uri.authority().is_some()
}

#[derive(Clone)]
pub struct Connector {
    /// An error here fails only the connections that need TLS.
    tls: Result<Arc<ClientConfig>, rustls::Error>,
    tries: u32,
}

impl Connector {
    #[must_use]
    pub fn new(roots: RootCertStore) -> Self {
        // Named, because rustls panics if the program has two providers and chose none.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map(|builder| Arc::new(builder.with_root_certificates(roots).with_no_client_auth()));
        Self { tls, tries: 0 }
    }

    /// For a server that may not listen yet.
    #[must_use]
    pub fn waiting(self) -> Self {
        Self { tries: TRIES, ..self }
    }

    /// Sends a request with an absolute URI on a connection of its own. Dropping the response closes the connection.
    pub fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, io::Result<Response<Incoming>>> {
        Box::pin(async { self.connect(request.uri()).await?.send(request).await })
    }

    /// Boxed, because TLS state would make every caller's future large.
    pub(crate) fn connect<'a>(&'a self, uri: &'a Uri) -> BoxFuture<'a, io::Result<HttpConnection>> {
        Box::pin(async {
            let stream = TokioIo::new(self.dial(uri).await?);
            let (sender, connection) = http1::handshake(stream).await.map_err(io::Error::other)?;
            // Ends once the sender is dropped, and the last response has been read or dropped.
            tokio::spawn(connection.with_upgrades());
            Ok(HttpConnection(sender))
        })
    }

    async fn dial(&self, uri: &Uri) -> io::Result<Box<dyn Io>> {
        let is_tls = uri.scheme_str() == Some("https");
        let host = uri.host().ok_or(ErrorKind::InvalidInput)?.trim_matches(['[', ']']);
        let tcp = self.dial_tcp(host, uri.port_u16().unwrap_or(if is_tls { 443 } else { 80 })).await?;
        tcp.set_nodelay(true)?;
        SockRef::from(&tcp)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_EVERY).with_interval(PROBE_EVERY))?;
        if !is_tls {
            return Ok(Box::new(tcp));
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let tls = TlsConnector::from(self.tls.clone().map_err(io::Error::other)?);
        Ok(Box::new(tls.connect(name, tcp).await?))
    }

    async fn dial_tcp(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let mut tries = self.tries;
        loop {
            match TcpStream::connect((host, port)).await {
                Err(error) if tries > 0 && error.kind() == ErrorKind::ConnectionRefused => tries -= 1,
                done => return done,
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}

pub(crate) struct HttpConnection(SendRequest<Full<Bytes>>);

impl HttpConnection {
    /// Waits until the last response has ended. Returns false if the connection has closed.
    pub async fn is_reusable(&mut self) -> bool {
        self.0.ready().await.is_ok()
    }

    /// The request has an absolute URI.
    pub async fn send(&mut self, mut request: Request<Bytes>) -> io::Result<Response<Incoming>> {
        let uri = std::mem::take(request.uri_mut());
        let authority = uri.authority().ok_or(ErrorKind::InvalidInput)?;
        let host = HeaderValue::from_str(authority.as_str()).map_err(io::Error::other)?;
        request.headers_mut().entry(HOST).or_insert(host);
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        self.0.send_request(request.map(Full::new)).await.map_err(io::Error::other)
    }
}
