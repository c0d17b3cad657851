//! Opens the connection to Redis. This module parses the address and credentials from the URL, sets
//! up TLS, and limits the size of each message from Redis. If the URL lists Sentinels, the address
//! comes from them.
//!
//! The RESP3 protocol (Redis 6 or newer, or Valkey) lets one connection both publish and subscribe.
//! A message that is longer than the largest possible frame closes the connection.

use std::io;
use std::path::Path;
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
    AsyncConnectionConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion,
    RedisConnectionInfo,
};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_util::task::AbortOnDropHandle;

use super::role::{ServerRole, ask_role};
use super::sentinel::{SentinelUrl, Sentinels};
use crate::config::ClusterConfig;
use crate::stream::BoxedStream;

/// Timeout for establishing a usable connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Where the address of the server comes from.
enum AddressSource {
    Url(ConnectionAddr),
    Sentinels(Sentinels),
}

/// The Redis address and credentials. The credentials are never displayed.
pub struct RedisServer {
    address_source: AddressSource,
    tls: Option<Reloading<TlsConnector>>,
    info: RedisConnectionInfo,
    sentinel_password: Option<String>,
    timeout: Duration,
    response_bytes_max: usize,
}

/// An open connection, which closes when it is dropped.
pub struct RedisConnection {
    pub commands: MultiplexedConnection,
    /// The tokio task that reads and writes the socket. The task ends when the connection fails.
    pub driver: AbortOnDropHandle<()>,
    /// Bytes read since the last complete message or reply.
    pub unparsed_bytes: Arc<AtomicUsize>,
    pub address: ConnectionAddr,
    /// The role that the server reported when the connection was opened.
    pub role: Option<ServerRole>,
}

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
        let address_source;
        let uses_tls;
        let login;
        let mut sentinel_password = None;
        if let Some(url) = SentinelUrl::parse(url)? {
            uses_tls = url.uses_tls;
            login = url.primary_login.clone();
            sentinel_password.clone_from(&url.sentinel_password);
            let sentinels = Sentinels::new(url, config.redis_ca.clone())?;
            address_source = AddressSource::Sentinels(sentinels);
        } else {
            let info = parse_server_url(url)?;
            uses_tls = matches!(info.addr(), ConnectionAddr::TcpTls { .. });
            login = info.redis_settings().clone();
            address_source = AddressSource::Url(info.addr().clone());
        }

        let tls = uses_tls.then(|| load_connector(config)).transpose()?;
        // RESP3 interleaves pushed messages with replies on one connection.
        let info = login
            .set_protocol(ProtocolVersion::RESP3)
            .set_skip_set_lib_name();

        Ok(Self {
            address_source,
            tls,
            info,
            sentinel_password,
            timeout,
            response_bytes_max,
        })
    }

    /// Returns the address to connect to. Fails if the Sentinels name no working primary.
    pub async fn current_address(&self) -> Result<ConnectionAddr, String> {
        let sentinels = match &self.address_source {
            AddressSource::Url(address) => return Ok(address.clone()),
            AddressSource::Sentinels(sentinels) => sentinels,
        };

        let problem = match tokio::time::timeout(CONNECT_TIMEOUT, sentinels.find_primary()).await {
            Ok(Ok(address)) => return Ok(address),
            Ok(Err(error)) => self.describe_error(&error),
            Err(_) => "no answer came in time".to_owned(),
        };
        Err(format!(
            "cannot find the Redis primary through Sentinel: {problem}"
        ))
    }

    /// Opens a connection whose pub/sub messages go to `push_handler`. The caller must reset
    /// `unparsed_bytes` to 0 after each message or reply.
    ///
    /// Fails if Redis is unreachable or rejects the connection. The error never includes the
    /// password.
    pub async fn open(
        &self,
        address: ConnectionAddr,
        push_handler: impl redis::aio::AsyncPushSender,
        unparsed_bytes: Arc<AtomicUsize>,
    ) -> Result<RedisConnection, String> {
        let connecting = async {
            let io = self
                .connect_stream(&address)
                .await
                .map_err(|error| error.to_string())?;
            let io = SizeLimitedStream {
                io,
                unparsed_bytes: unparsed_bytes.clone(),
                bytes_max: self.response_bytes_max,
            };

            let config = AsyncConnectionConfig::new()
                .set_response_timeout(Some(self.timeout))
                .set_push_sender(push_handler);
            let opened = MultiplexedConnection::new_with_config(&self.info, io, config).await;
            let (commands, driver) = opened.map_err(|error| self.describe_error(&error))?;
            Ok::<_, String>((
                commands,
                AbortOnDropHandle::new(muster_platform::spawn(driver)),
            ))
        };
        let (mut commands, driver) = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(connecting))
            .await
            .map_err(|_| "Redis sent no answer in time".to_owned())??;

        let role = ask_role(&mut commands).await;
        Ok(RedisConnection {
            commands,
            driver,
            unparsed_bytes,
            address,
            role,
        })
    }

    /// Formats an error with the passwords redacted, because Redis may echo the command.
    pub fn describe_error(&self, error: &redis::RedisError) -> String {
        let mut text: String = error
            .to_string()
            .chars()
            .filter(|char| !char.is_control())
            .take(300)
            .collect();

        let passwords = [self.info.password(), self.sentinel_password.as_deref()];
        for password in passwords.into_iter().flatten() {
            if password.is_empty() {
                continue;
            }

            // A login error may quote only part of the password, and `replace` would miss that
            // part. So use a fixed message for login errors.
            if text.contains("HELLO") || text.contains("AUTH") {
                return "Redis rejected HELLO or AUTH. Use Redis 6 or newer, and check the user and password in the URL"
                    .to_owned();
            }
            text = text.replace(password, "…");
        }
        text
    }

    async fn connect_stream(&self, address: &ConnectionAddr) -> io::Result<BoxedStream> {
        Ok(match (address, &self.tls) {
            (ConnectionAddr::Tcp(host, port), None) => {
                Box::new(self.connect_tcp(host, *port).await?)
            }
            (ConnectionAddr::TcpTls { host, port, .. }, Some(connector)) => {
                let stream = self.connect_tcp(host, *port).await?;
                let name = ServerName::try_from(host.clone()).map_err(io::Error::other)?;
                Box::new(connector.current().connect(name, stream).await?)
            }
            (ConnectionAddr::Unix(path), None) => Box::new(UnixStream::connect(path).await?),
            _ => return Err(io::Error::other("this type of address is not supported")),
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

/// Parses the URL of a single server.
fn parse_server_url(url: &str) -> Result<ConnectionInfo, ConfigError> {
    let invalid = |problem: &str| ConfigError(format!("cluster.redis_url: {problem}"));
    let info = url.into_connection_info().map_err(|_| {
        invalid(
            "must be redis://USER:PASSWORD@HOST:PORT, rediss://… for TLS, redis+unix:///PATH, or \
             redis+sentinel://HOST:PORT,HOST:PORT/NAME",
        )
    })?;

    if matches!(info.addr(), ConnectionAddr::TcpTls { insecure: true, .. }) {
        return Err(invalid(
            "certificate verification cannot be disabled; set `cluster.redis_ca` to trust your CA",
        ));
    }
    Ok(info)
}

fn load_connector(config: &ClusterConfig) -> Result<Reloading<TlsConnector>, ConfigError> {
    let ca = config.redis_ca.clone();
    let connector = Reloading::new("cluster.redis_ca", Vec::from_iter(ca.clone()), move || {
        let client = client_config(ca.as_deref()).map_err(|error| error.0)?;
        Ok(TlsConnector::from(Arc::new(client)))
    });
    connector.map_err(ConfigError)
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
