//! Sends requests to URLs that users provide. It delivers webhooks, and calls identity
//! providers.
//!
//! Private addresses are forbidden unless the operator allows them. DNS rebinding cannot bypass
//! this check, because the host name is resolved only once, and the connection goes to one of the
//! checked addresses. Redirects and proxy variables are ignored.
//!
//! A webhook's outcome depends only on the response's status and headers. The response's body is
//! read briefly and discarded.

use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, HeaderMap, RETRY_AFTER, USER_AGENT,
};
use http::uri::Scheme;
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use muster_actors::webhooks::{ShouldSend, WebhookCaller, WebhookResponse};
use muster_platform::net::Duplex;
use muster_platform::tls;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::address::{is_port_allowed, is_public};
use muster_protocol::webhooks::{Webhook, WebhookDelivery, WebhookSettings};
use rustls::RootCertStore;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use crate::addresses::Networks;

/// How many bytes of a response body are read before the connection is closed.
const RESPONSE_BYTES_MAX: usize = 4 * 1024;
/// The maximum size of a response's status line and headers.
const RESPONSE_HEAD_BYTES_MAX: usize = 16 * 1024;
/// How many of a host's addresses are tried.
const ADDRESSES_MAX: usize = 4;
/// How long the client reads and discards a response body. If the connection closed at once, a
/// receiver that is still writing might think that the delivery failed.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// The time limit for resolving a new webhook's host name. If the lookup times out, the webhook is
/// accepted. Its addresses are still checked at each delivery.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub struct WebhookClient {
    allowed_private: Networks,
    timeout: Duration,
    tls: TlsConnector,
}

/// A request whose response is expected to be JSON.
pub struct JsonRequest<'a> {
    pub url: &'a str,
    /// The value of the `Authorization` header.
    pub authorization: Option<String>,
    /// A URL-encoded form, which makes the request a POST instead of a GET.
    pub form: Option<String>,
    pub response_bytes_max: usize,
}

/// A parsed and validated URL.
struct WebhookUrl {
    uri: Uri,
    host: String,
    port: u16,
    is_tls: bool,
}

impl WebhookClient {
    /// Creates a client that trusts the system's root certificates.
    ///
    /// # Errors
    /// Fails if a network in the settings is malformed, or if TLS cannot be set up.
    pub fn new(settings: &WebhookSettings) -> Result<Self, String> {
        let roots = tls::system_roots();
        if roots.is_empty() {
            tracing::warn!(
                "this machine has no trusted CA certificates, so HTTPS webhooks cannot be delivered"
            );
        }
        Self::with_roots(settings, roots)
    }

    fn with_roots(settings: &WebhookSettings, roots: RootCertStore) -> Result<Self, String> {
        let allowed = Networks::parse(&settings.allow_private)?;
        let config = tls::client_config(roots).map_err(|error| error.to_string())?;
        let timeout = Duration::from_millis(settings.timeout_ms.max(1));
        Ok(Self {
            allowed_private: allowed,
            timeout,
            tls: TlsConnector::from(Arc::new(config)),
        })
    }

    fn may_call(&self, address: IpAddr) -> bool {
        is_public(address) || self.allowed_private.contains(address.to_canonical())
    }

    /// Resolves the URL's host. Fails if even one of its addresses is forbidden, because that
    /// suggests an attack.
    async fn resolve(&self, target: &WebhookUrl) -> Result<Vec<SocketAddr>, String> {
        let found: Vec<SocketAddr> = match target.host.parse::<IpAddr>() {
            Ok(address) => vec![SocketAddr::new(address, target.port)],
            Err(_) => tokio::net::lookup_host((target.host.as_str(), target.port))
                .await
                .map_err(|_| "the host's name cannot be resolved".to_owned())?
                .collect(),
        };
        if found.is_empty() {
            return Err("the host's name cannot be resolved".to_owned());
        }

        if found.iter().all(|address| self.may_call(address.ip())) {
            Ok(found)
        } else {
            Err(PRIVATE_ADDRESS_MESSAGE.to_owned())
        }
    }

    /// Connects to the first address that responds. The timeout is divided among the addresses, so
    /// that an unresponsive address does not use up all of it.
    async fn connect_any(
        &self,
        target: &WebhookUrl,
        addresses: &[SocketAddr],
        total_timeout: Duration,
    ) -> Result<Box<dyn Duplex>, String> {
        let mut problem = TIMEOUT_MESSAGE.to_owned();
        let timeout_per_address =
            total_timeout / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
        for address in addresses {
            match timeout(timeout_per_address, self.connect(target, *address)).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(error)) => problem = error,
                Err(_) => problem = "cannot connect: timed out".to_owned(),
            }
        }
        Err(problem)
    }

    async fn connect(
        &self,
        target: &WebhookUrl,
        address: SocketAddr,
    ) -> Result<Box<dyn Duplex>, String> {
        let stream = TcpStream::connect(address)
            .await
            .map_err(|error| format!("cannot connect: {}", error.kind()))?;
        if !target.is_tls {
            return Ok(Box::new(stream));
        }

        let name = ServerName::try_from(target.host.clone())
            .map_err(|_| "the host name is not valid for TLS")?;
        let stream = self
            .tls
            .connect(name, stream)
            .await
            .map_err(|error| format!("TLS: {error}"))?;
        Ok(Box::new(stream))
    }

    /// Sends a GET and returns the response body. Fails unless the status is 200 and the body has
    /// at most `bytes_max` bytes.
    pub async fn get(&self, url: &str, bytes_max: usize) -> Result<Bytes, String> {
        let request = JsonRequest {
            url,
            authorization: None,
            form: None,
            response_bytes_max: bytes_max,
        };
        match self.fetch(request).await? {
            (StatusCode::OK, body) => Ok(body),
            (status, _) => Err(format!("the server returned the status {status}")),
        }
    }

    /// Sends a request, and returns the response's status and body.
    pub async fn fetch(&self, request: JsonRequest<'_>) -> Result<(StatusCode, Bytes), String> {
        let bytes_max = request.response_bytes_max;
        let fetch = async {
            let target = WebhookUrl::parse(request.url)?;
            let mut builder = match request.form {
                Some(_) => target
                    .request_builder(Method::POST)
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded"),
                None => target.request_builder(Method::GET),
            };
            if let Some(authorization) = request.authorization {
                builder = builder.header(AUTHORIZATION, authorization);
            }
            let http_request = builder
                .header(ACCEPT, "application/json, */*")
                .body(Full::new(Bytes::from(request.form.unwrap_or_default())))
                .map_err(|_| "the URL or a header is malformed")?;

            let mut addresses = self.resolve(&target).await?;
            addresses.truncate(ADDRESSES_MAX);
            let stream = self.connect_any(&target, &addresses, self.timeout).await?;
            let mut response = exchange(stream, http_request).await?;

            let read = axum::body::to_bytes(axum::body::Body::new(response.body), bytes_max);
            match with_connection(read, &mut response.connection).await {
                Ok(body) => Ok((response.status, body)),
                Err(error) => Err(format!("HTTP: {error}")),
            }
        };
        timeout(self.timeout, fetch)
            .await
            .unwrap_or_else(|_| Err(TIMEOUT_MESSAGE.to_owned()))
    }

    async fn send(
        &self,
        webhook: &Webhook,
        delivery: &WebhookDelivery,
        at: Timestamp,
        is_still_needed: ShouldSend<'_>,
    ) -> Result<OpenResponse, String> {
        let target = WebhookUrl::parse(&webhook.url)?;
        let request = request(&target, webhook, delivery, at)?;
        let mut addresses = self.resolve(&target).await?;

        // One of the host's IP addresses may accept connections but never respond. If that address
        // were always tried first, every attempt to deliver the webhook would fail. So each attempt
        // starts with a different address.
        let first = delivery.attempts as usize % addresses.len();
        addresses.rotate_left(first);
        addresses.truncate(ADDRESSES_MAX);
        let stream = self.connect_any(&target, &addresses, self.timeout).await?;
        if !is_still_needed.await {
            return Err(
                "the webhook request was not sent, because the delivery is no longer needed"
                    .to_owned(),
            );
        }

        exchange(stream, request).await
    }
}

const TIMEOUT_MESSAGE: &str = "no answer in time";
const PRIVATE_ADDRESS_MESSAGE: &str = "is an address that is not public. Use a public address, or ask the operator to add \
    the private network to the setting `webhooks.allow_private`";

impl WebhookUrl {
    fn request_builder(&self, method: Method) -> http::request::Builder {
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        let host = self
            .uri
            .authority()
            .map(ToString::to_string)
            .unwrap_or_default();
        Request::builder()
            .method(method)
            .uri(path)
            .header(HOST, host)
            // The connection is never reused, so ask the receiver to close it. If a response has no
            // `Content-Length`, the closed connection shows that the response is complete.
            .header(CONNECTION, "close")
            .header(USER_AGENT, concat!("muster/", env!("CARGO_PKG_VERSION")))
    }

    fn parse(url: &str) -> Result<Self, String> {
        let uri: Uri = url.parse().map_err(|_| "not a URL".to_owned())?;
        let is_tls = match uri.scheme() {
            Some(scheme) if *scheme == Scheme::HTTPS => true,
            Some(scheme) if *scheme == Scheme::HTTP => false,
            _ => return Err("must begin with https:// or http://".to_owned()),
        };

        let authority = uri.authority().ok_or("must include a host")?;
        if authority.as_str().contains('@') {
            return Err("must not contain a user name or password".to_owned());
        }

        let name = authority.host();
        let host = name
            .trim_start_matches('[')
            .trim_end_matches(']')
            .trim_end_matches('.');
        if host.is_empty() {
            return Err("must include a host".to_owned());
        }

        let port = match authority.as_str().strip_prefix(name).unwrap_or_default() {
            "" if is_tls => 443,
            "" => 80,
            rest => rest
                .strip_prefix(':')
                .and_then(|port| port.parse().ok())
                .ok_or("must have a port number of at most 65535")?,
        };
        if !is_port_allowed(port) {
            return Err(
                "must not use a port that is reserved for another protocol, such as 25 (SMTP)"
                    .to_owned(),
            );
        }

        // The system's resolver accepts unusual spellings of addresses, such as 127.1 and
        // 0x7f000001. They are treated as host names here, and their addresses are checked after
        // resolution.
        let host = host.to_owned();
        Ok(Self {
            uri,
            host,
            port,
            is_tls,
        })
    }
}

/// The signature of a body: base64 of its HMAC-SHA256.
fn signature(secret: &str, body: &[u8]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    STANDARD.encode(hmac::sign(&key, body).as_ref())
}

fn request(
    target: &WebhookUrl,
    webhook: &Webhook,
    delivery: &WebhookDelivery,
    at: Timestamp,
) -> Result<Request<Full<Bytes>>, String> {
    let body = delivery.body(webhook.lost_events).bytes();
    target
        .request_builder(Method::POST)
        .header(CONTENT_TYPE, "application/json")
        .header("x-webhook-id", delivery.id.to_string())
        .header("x-webhook-event", &delivery.event)
        .header("x-webhook-timestamp", (at.unix_ms() / 1_000).to_string())
        .header("x-webhook-signature", signature(&webhook.secret, &body))
        .body(Full::new(body))
        .map_err(|_| "not a URL".to_owned())
}

/// A response whose headers have arrived, with the connection that must be polled to read its body.
struct OpenResponse {
    status: StatusCode,
    headers: HeaderMap,
    body: Incoming,
    connection: Pin<Box<dyn Future<Output = ()> + Send>>,
}

impl OpenResponse {
    /// Reads and discards the response body, for at most `DRAIN_TIMEOUT`.
    async fn drain_body(self) {
        let Self {
            mut body,
            mut connection,
            ..
        } = self;
        let drain = async {
            let mut bytes_read = 0;
            while let Some(Ok(frame)) = body.frame().await {
                bytes_read += frame.data_ref().map_or(0, Bytes::len);
                if bytes_read >= RESPONSE_BYTES_MAX {
                    break;
                }
            }
        };
        let _ = timeout(DRAIN_TIMEOUT, with_connection(drain, &mut connection)).await;
    }
}

/// Runs `work` while polling the connection, which hyper requires for the work to make progress.
async fn with_connection<T>(
    work: impl Future<Output = T>,
    connection: &mut Pin<Box<dyn Future<Output = ()> + Send>>,
) -> T {
    tokio::pin!(work);
    let mut is_open = true;
    loop {
        tokio::select! {
            biased;
            done = &mut work => return done,
            () = &mut *connection, if is_open => is_open = false,
        }
    }
}

/// Sends a request and waits for the response headers.
async fn exchange(
    stream: Box<dyn Duplex>,
    request: Request<Full<Bytes>>,
) -> Result<OpenResponse, String> {
    let failed = |error: hyper::Error| format!("HTTP: {error}");
    let mut builder = http1::Builder::new();
    builder.max_buf_size(RESPONSE_HEAD_BYTES_MAX);
    let (mut sender, connection) = builder
        .handshake(TokioIo::new(stream))
        .await
        .map_err(failed)?;
    let mut connection: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(async move {
        let _ = connection.await;
    });
    let response = with_connection(sender.send_request(request), &mut connection)
        .await
        .map_err(failed)?;
    let (head, body) = response.into_parts();
    Ok(OpenResponse {
        status: head.status,
        headers: head.headers,
        body,
        connection,
    })
}

/// Returns the `Retry-After` delay of a receiver that is overloaded or unavailable. The header may
/// hold a number of seconds or a date.
fn retry_after_ms(status: StatusCode, headers: &HeaderMap, now: Timestamp) -> Option<u64> {
    if ![
        StatusCode::TOO_MANY_REQUESTS,
        StatusCode::SERVICE_UNAVAILABLE,
    ]
    .contains(&status)
    {
        return None;
    }

    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        // A number that overflows counts as the longest possible delay.
        return Some(
            text.parse::<u64>()
                .unwrap_or(u64::MAX)
                .saturating_mul(1_000),
        );
    }

    let until = httpdate::parse_http_date(text)
        .ok()?
        .duration_since(UNIX_EPOCH)
        .ok()?;
    let until = Timestamp::from_unix_ms(i64::try_from(until.as_millis()).ok()?);
    u64::try_from(until.ms_since(now)).ok()
}

#[async_trait]
impl WebhookCaller for WebhookClient {
    async fn check(&self, url: &str) -> Result<(), String> {
        let target = WebhookUrl::parse(url)?;
        match timeout(CHECK_TIMEOUT, self.resolve(&target)).await {
            Ok(Err(problem)) if problem == PRIVATE_ADDRESS_MESSAGE => Err(problem),
            // A host name that does not resolve yet is accepted, because it may resolve later.
            _ => Ok(()),
        }
    }

    async fn call(
        &self,
        webhook: &Webhook,
        delivery: &WebhookDelivery,
        at: Timestamp,
        is_still_needed: ShouldSend<'_>,
    ) -> Result<WebhookResponse, String> {
        let sent = timeout(
            self.timeout,
            self.send(webhook, delivery, at, is_still_needed),
        )
        .await;
        match sent.unwrap_or_else(|_| Err(TIMEOUT_MESSAGE.to_owned())) {
            Ok(response) => {
                let wait_ms = retry_after_ms(response.status, &response.headers, at);
                let answered = WebhookResponse {
                    status: response.status.as_u16(),
                    wait_ms,
                };
                response.drain_body().await;
                Ok(answered)
            }
            Err(problem) => Err(problem
                .chars()
                .filter(|char| !char.is_control())
                .take(ERROR_CHARS_MAX)
                .collect()),
        }
    }
}

/// The maximum length of a delivery's stored error message.
const ERROR_CHARS_MAX: usize = 200;

#[cfg(test)]
mod tests;
