//! Sends one HTTP request on a connection of its own. Dropping the response closes that.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{HOST, HeaderValue};
use http::{Request, Response, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use muster_platform::tls::client_config;
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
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

#[must_use]
pub fn is_http(uri: &Uri) -> bool {
    matches!(uri.scheme_str(), Some("http" | "https")) && uri.authority().is_some()
}

#[derive(Clone)]
pub struct Connector {
    roots: Arc<RootCertStore>,
    tries: u32,
}

impl Connector {
    #[must_use]
    pub fn new(roots: RootCertStore) -> Self {
        Self { roots: Arc::new(roots), tries: 0 }
    }

    /// For a server that may not listen yet.
    #[must_use]
    pub fn waiting(self) -> Self {
        Self { tries: TRIES, ..self }
    }

    /// The request has an absolute URI.
    pub async fn send(&self, mut request: Request<Full<Bytes>>) -> io::Result<Response<Incoming>> {
        let uri = std::mem::take(request.uri_mut());
        let authority = uri.authority().ok_or(ErrorKind::InvalidInput)?;
        let is_tls = uri.scheme_str() == Some("https");
        *request.uri_mut() = uri.path_and_query().cloned().map(Uri::from).unwrap_or_default();
        request
            .headers_mut()
            .entry(HOST)
            .or_insert(HeaderValue::from_str(authority.as_str()).map_err(io::Error::other)?);
        let host = authority.host().trim_matches(['[', ']']);
        let tcp = self.connect(host, authority.port_u16().unwrap_or(if is_tls { 443 } else { 80 })).await?;
        tcp.set_nodelay(true)?;
        SockRef::from(&tcp)
            .set_tcp_keepalive(&TcpKeepalive::new().with_time(PROBE_EVERY).with_interval(PROBE_EVERY))?;
        if !is_tls {
            return exchange(tcp, request).await;
        }
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let config = client_config(self.roots.clone()).map_err(io::Error::other)?;
        exchange(TlsConnector::from(Arc::new(config)).connect(name, tcp).await?, request).await
    }

    async fn connect(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        for _ in 0..self.tries {
            match TcpStream::connect((host, port)).await {
                Err(error) if error.kind() == ErrorKind::ConnectionRefused => tokio::time::sleep(PAUSE).await,
                done => return done,
            }
        }
        TcpStream::connect((host, port)).await
    }
}

async fn exchange<S>(stream: S, request: Request<Full<Bytes>>) -> io::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // Ends once the response has been read or dropped.
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(io::Error::other)
}
