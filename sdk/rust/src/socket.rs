//! The WebSocket to Muster, with or without TLS.

use std::sync::Arc;

use fastwebsockets::{Frame, OpCode, Payload, Role, WebSocket, WebSocketError, handshake};
use futures_util::future::BoxFuture;
use http::{HeaderValue, Uri};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, Join, ReadHalf, Sink, WriteHalf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::error::{Error, Result};
use crate::limits::{self, INCOMING_BYTES_MAX};

pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Why a socket ended, or never opened.
pub enum Ended {
    /// Connecting again would not help.
    Refused(Error),
    /// The session cannot go on.
    Lost(Error),
    /// Muster sent a close frame.
    Closed(u16, String),
    /// The connection broke.
    Cut(Error),
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Self::Cut(error)
    }
}

/// Where Muster is, and the key for it.
pub struct Endpoint {
    host: String,
    port: u16,
    authority: String,
    path: String,
    key: HeaderValue,
    tls: Option<TlsConnector>,
}

impl Endpoint {
    pub fn new(url: &str, key: &str) -> Result<Self> {
        let invalid = || Error::new("Muster's URL must look like http://HOST:PORT (or https, ws, wss)");
        let url: Uri = url.trim().parse().map_err(|_| invalid())?;
        let (tls, default_port) = match url.scheme_str() {
            Some("http" | "ws") => (None, 80),
            Some("https" | "wss") => (Some(tls_connector()?), 443),
            _ => return Err(invalid()),
        };
        let authority =
            url.authority().filter(|authority| !authority.as_str().contains('@')).ok_or_else(invalid)?;
        Ok(Self {
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: authority.port_u16().unwrap_or(default_port),
            authority: authority.to_string(),
            path: url.path().trim_end_matches('/').trim_end_matches("/socket/host").to_owned(),
            key: format!("Bearer {}", key.trim())
                .parse()
                .map_err(|_| Error::new("the key contains invalid characters"))?,
            tls,
        })
    }

    pub fn authority(&self) -> &str {
        &self.authority
    }

    pub fn request(&self, path: &str) -> http::request::Builder {
        http::Request::get(format!("{}{path}", self.path))
            .header("host", &self.authority)
            .header("authorization", &self.key)
    }

    /// Opens a host's socket.
    pub async fn connect(&self) -> Result<(Reader, Writer), Ended> {
        self.open(self.request("/socket/host").header("sec-websocket-protocol", "muster-host.1")).await
    }

    pub async fn open(&self, request: http::request::Builder) -> Result<(Reader, Writer), Ended> {
        let request = request
            .header("connection", "upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", handshake::generate_key())
            .body(String::new())
            .map_err(Error::new)?;
        let upgraded: Box<dyn Io> = match handshake::client(&Spawner, request, self.dial().await?).await {
            Ok((socket, _)) => Box::new(socket.into_inner()),
            Err(WebSocketError::InvalidStatusCode(status @ (401 | 403))) => {
                return Err(Ended::Refused(Error::new(format_args!(
                    "Muster refused the key ({status}): it is unknown or may not host agents"
                ))));
            }
            Err(error) => return Err(Ended::Cut(error.into())),
        };
        // The library only parses: it would make a system call for each frame, and could not read while a write waits.
        let (read, write) = tokio::io::split(upgraded);
        let mut socket = WebSocket::after_handshake(tokio::io::join(read, tokio::io::sink()), Role::Client);
        socket.set_auto_close(false);
        socket.set_auto_pong(false);
        socket.set_max_message_size(INCOMING_BYTES_MAX + 1);
        Ok((Reader { socket, message: Vec::new() }, Writer { io: write, buffer: Vec::new() }))
    }

    pub async fn dial(&self) -> Result<Box<dyn Io>> {
        let tcp = TcpStream::connect((self.host.as_str(), self.port)).await?;
        tcp.set_nodelay(true)?;
        Ok(match &self.tls {
            Some(tls) => Box::new(tls.connect(ServerName::try_from(self.host.clone())?, tcp).await?),
            None => Box::new(tcp),
        })
    }
}

fn tls_connector() -> Result<TlsConnector> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
    if roots.is_empty() {
        return Err(Error::new("no trusted certificates were found; SSL_CERT_FILE can name some"));
    }
    // Named, because rustls panics if the program has two providers and chose none.
    let config =
        rustls::ClientConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
    Ok(Arc::new(config).into())
}

struct Spawner;

impl hyper::rt::Executor<BoxFuture<'static, ()>> for Spawner {
    fn execute(&self, future: BoxFuture<'static, ()>) {
        tokio::spawn(future);
    }
}

pub enum Received {
    Text(Vec<u8>),
    Ping(Vec<u8>),
}

pub struct Reader {
    socket: WebSocket<Join<ReadHalf<Box<dyn Io>>, Sink>>,
    message: Vec<u8>,
}

impl Reader {
    /// Not cancel-safe: whoever drops this future must drop the socket.
    pub async fn next(&mut self) -> Result<Received, Ended> {
        loop {
            let frame = self.socket.read_frame().await.map_err(Error::new)?;
            match frame.opcode {
                OpCode::Pong => {}
                OpCode::Ping => return Ok(Received::Ping(frame.payload.to_vec())),
                OpCode::Close => {
                    let parts = frame.payload.split_first_chunk();
                    let (code, reason) =
                        parts.map_or((1005, &[][..]), |(code, rest)| (u16::from_be_bytes(*code), rest));
                    return Err(Ended::Closed(code, String::from_utf8_lossy(reason).into_owned()));
                }
                OpCode::Text | OpCode::Binary | OpCode::Continuation => {
                    let bytes = self.message.len() + frame.payload.len();
                    limits::check("Muster's frame", bytes, INCOMING_BYTES_MAX).map_err(Ended::Lost)?;
                    self.message.extend_from_slice(&frame.payload);
                    if frame.fin {
                        return Ok(Received::Text(std::mem::take(&mut self.message)));
                    }
                }
            }
        }
    }
}

/// Gathers frames for one write.
pub struct Writer {
    io: WriteHalf<Box<dyn Io>>,
    buffer: Vec<u8>,
}

impl Writer {
    pub fn text(&mut self, text: &[u8]) {
        self.add(Frame::text(Payload::Borrowed(text)));
    }

    pub fn pong(&mut self, payload: &[u8]) {
        self.add(Frame::pong(Payload::Borrowed(payload)));
    }

    fn add(&mut self, mut frame: Frame<'_>) {
        frame.mask();
        let mut head = [0; 16];
        let length = frame.fmt_head(&mut head);
        self.buffer.extend_from_slice(&head[..length]);
        self.buffer.extend_from_slice(&frame.payload);
    }

    pub async fn flush(&mut self) -> Result {
        self.io.write_all(&self.buffer).await?;
        self.buffer.clear();
        Ok(self.io.flush().await?)
    }
}
