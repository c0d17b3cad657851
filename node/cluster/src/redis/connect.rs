//! Opens the connection to Redis. This module parses the address and credentials from the URL, sets
//! up TLS, and limits the size of each message from Redis.
//!
//! The RESP3 protocol (Redis 6 or newer, or Valkey) lets one connection both publish and subscribe.
//! A message that is longer than the largest possible frame closes the connection.

use std::io;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use muster_platform::error::ConfigError;
use muster_platform::reloading::Reloading;
use muster_platform::tls;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, ConnectionAddr, IntoConnectionInfo, ProtocolVersion, RedisConnectionInfo,
};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use crate::config::ClusterConfig;
use crate::stream::BoxedStream;

/// Timeout for establishing a usable connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

enum RedisAddress {
    Tcp(String, u16),
    Tls(String, u16, Reloading<TlsConnector>),
    Unix(PathBuf),
}

/// The Redis address and credentials. The credentials are never displayed.
pub struct RedisServer {
    address: RedisAddress,
    info: RedisConnectionInfo,
    timeout: Duration,
    response_bytes_max: usize,
}

/// A connection and the future that drives it.
pub type OpenedRedisConnection = (
    MultiplexedConnection,
    Pin<Box<dyn Future<Output = ()> + Send>>,
);

impl RedisServer {
    /// Parses the settings. `response_bytes_max` limits the size of one message from Redis, and
    /// `timeout` limits the wait for a reply.
    ///
    /// Fails if the settings are invalid. The error message never includes the URL.
    pub fn new(
        config: &ClusterConfig,
        url: &str,
        timeout: Duration,
        response_bytes_max: usize,
    ) -> Result<Self, ConfigError> {
        let invalid = |problem: &str| ConfigError(format!("cluster.redis_url: {problem}"));
        let info = url.into_connection_info().map_err(|_| {
            invalid("must be redis://USER:PASSWORD@HOST:PORT, rediss://… for TLS, or redis+unix:///PATH")
        })?;
        let address = match info.addr() {
            ConnectionAddr::Tcp(host, port) => RedisAddress::Tcp(host.clone(), *port),
            ConnectionAddr::TcpTls {
                host,
                port,
                insecure: false,
                ..
            } => {
                let ca = config.redis_ca.clone();
                let connector =
                    Reloading::new("cluster.redis_ca", Vec::from_iter(ca.clone()), move || {
                        let client = client_config(ca.as_deref()).map_err(|error| error.0)?;
                        Ok(TlsConnector::from(Arc::new(client)))
                    });
                RedisAddress::Tls(host.clone(), *port, connector.map_err(ConfigError)?)
            }
            ConnectionAddr::TcpTls { .. } => {
                return Err(invalid(
                    "certificate verification cannot be disabled; set `cluster.redis_ca` to trust your CA",
                ));
            }
            ConnectionAddr::Unix(path) => RedisAddress::Unix(path.clone()),
            _ => {
                return Err(invalid(
                    "this type of address is not supported. Use a URL that begins with redis://, rediss:// or \
                redis+unix://",
                ));
            }
        };

        // RESP3 interleaves pushed messages with replies on one connection.
        let info = info
            .redis_settings()
            .clone()
            .set_protocol(ProtocolVersion::RESP3)
            .set_skip_set_lib_name();

        Ok(Self {
            address,
            info,
            timeout,
            response_bytes_max,
        })
    }

    /// Opens a connection whose pub/sub messages go to `push_handler`. The caller must reset
    /// `unparsed_bytes` to 0 after each message or reply.
    ///
    /// Fails if Redis is unreachable or rejects the connection. The error never includes the
    /// password.
    pub async fn open(
        &self,
        push_handler: impl redis::aio::AsyncPushSender,
        unparsed_bytes: Arc<AtomicUsize>,
    ) -> Result<OpenedRedisConnection, String> {
        let connecting = async {
            let io = self
                .connect_stream()
                .await
                .map_err(|error| error.to_string())?;
            unparsed_bytes.store(0, Ordering::Relaxed);
            let io = SizeLimitedStream {
                io,
                unparsed_bytes,
                bytes_max: self.response_bytes_max,
            };

            let config = AsyncConnectionConfig::new()
                .set_response_timeout(Some(self.timeout))
                .set_push_sender(push_handler);
            let opened = MultiplexedConnection::new_with_config(&self.info, io, config).await;
            let (connection, driver) = opened.map_err(|error| self.describe_error(&error))?;
            let driver: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(driver);
            Ok((connection, driver))
        };
        tokio::time::timeout(CONNECT_TIMEOUT, connecting)
            .await
            .map_err(|_| "Redis sent no answer in time".to_owned())?
    }

    /// Formats an error with the password redacted, because Redis may echo the command.
    pub fn describe_error(&self, error: &redis::RedisError) -> String {
        let text: String = error
            .to_string()
            .chars()
            .filter(|char| !char.is_control())
            .take(300)
            .collect();

        match self.info.password().filter(|password| !password.is_empty()) {
            // The error must not reveal the password. A login error may quote only part of the
            // password, and `replace` would miss that part. So use a fixed message for login
            // errors.
            Some(_) if text.contains("HELLO") || text.contains("AUTH") => {
                "Redis rejected HELLO or AUTH. Use Redis 6 or newer, and check the user and password in the URL"
                    .to_owned()
            }
            Some(password) => text.replace(password, "…"),
            None => text,
        }
    }

    async fn connect_stream(&self) -> io::Result<BoxedStream> {
        Ok(match &self.address {
            RedisAddress::Tcp(host, port) => Box::new(self.connect_tcp(host, *port).await?),
            RedisAddress::Tls(host, port, connector) => {
                let stream = self.connect_tcp(host, *port).await?;
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                Box::new(connector.current().connect(name, stream).await?)
            }
            RedisAddress::Unix(path) => Box::new(UnixStream::connect(path).await?),
        })
    }

    async fn connect_tcp(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let stream = TcpStream::connect((host, port)).await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        // The kernel counts keepalive times in whole seconds.
        let probe = self.timeout.max(Duration::from_secs(1));
        socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(probe).with_interval(probe))?;
        #[cfg(target_os = "linux")]
        socket.set_tcp_user_timeout(Some(self.timeout))?;
        Ok(stream)
    }
}

fn client_config(ca: Option<&Path>) -> Result<ClientConfig, ConfigError> {
    let invalid = |problem: String| ConfigError(format!("cluster.redis_ca: {problem}"));
    let roots = ca
        .map_or_else(|| Ok(tls::system_roots()), tls::load_root_store)
        .map_err(invalid)?;
    if roots.is_empty() {
        return Err(invalid(
            "must be set to a CA certificate file, because the system has no trusted certificates"
                .into(),
        ));
    }

    tls::client_config(roots).map_err(|error| ConfigError(error.to_string()))
}

/// A stream that fails if one message exceeds `bytes_max`. The Redis client library would otherwise
/// buffer a message of any length.
struct SizeLimitedStream {
    io: BoxedStream,
    /// Bytes read since the last complete message or reply.
    unparsed_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
}

impl AsyncRead for SizeLimitedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unparsed_bytes.load(Ordering::Relaxed) > self.bytes_max {
            let problem = "a message exceeds the maximum cluster frame size";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, problem)));
        }
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.io).poll_read(cx, buffer);
        self.unparsed_bytes
            .fetch_add(buffer.filled().len() - before, Ordering::Relaxed);
        polled
    }
}

impl AsyncWrite for SizeLimitedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}
