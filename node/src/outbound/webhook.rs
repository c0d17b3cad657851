//! Sends requests to URLs that users provide. It delivers webhooks, and calls identity
//! providers.
//!
//! Private addresses are forbidden unless the operator allows them. DNS rebinding cannot bypass
//! this check, because the host name is resolved only once, and the connection goes to one of the
//! checked addresses. Redirects and proxy variables are ignored.
//!
//! A webhook's outcome depends only on the response's status and headers. The response's body is
//! read briefly and discarded.

use std::future::{pending, ready};
use std::iter;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use aws_lc_rs::hmac;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::header::{
    ACCEPT, AUTHORIZATION, CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue, RETRY_AFTER,
};
use http::{StatusCode, Uri};
use muster_actors::webhooks::{ShouldSend, WebhookCaller, WebhookResponse};
use muster_platform::tls;
use muster_protocol::base::time::Timestamp;
use muster_protocol::webhooks::address::{is_port_allowed, is_public};
use muster_protocol::webhooks::{Webhook, WebhookDelivery, WebhookSettings};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{Client, ClientBuilder, Response, Url, redirect, retry};
use rustls::{ClientConfig, RootCertStore};
use tokio::sync::Notify;
use tokio::time::timeout;
use tower::BoxError;
use tower::util::AndThenLayer;

use crate::addresses::Networks;

/// How many bytes of a response body are read before the connection is closed.
const RESPONSE_BYTES_MAX: usize = 4 * 1024;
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
    tls: ClientConfig,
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

/// A resolver that answers with the addresses that have passed the check.
struct CheckedAddresses(Vec<SocketAddr>);

impl Resolve for CheckedAddresses {
    fn resolve(&self, _: Name) -> Resolving {
        let addresses: Addrs = Box::new(self.0.clone().into_iter());
        Box::pin(ready(Ok(addresses)))
    }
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
            tls: config,
        })
    }

    fn may_call(&self, address: IpAddr) -> bool {
        is_public(address) || self.allowed_private.contains(address.to_canonical())
    }

    /// Resolves the URL's host. Fails if even one of its addresses is forbidden, because that
    /// suggests an attack.
    ///
    /// The check is here and not in the client's resolver, because the client does not pass a literal
    /// IP address to its resolver. `Url` has already rewritten unusual spellings such as 0x7f000001.
    async fn resolve(&self, url: &Url) -> Result<Vec<SocketAddr>, String> {
        let host = url.host_str().unwrap_or_default();
        let host = host.trim_matches(['[', ']']).trim_end_matches('.');
        let port = url.port_or_known_default().unwrap_or_default();
        let found: Vec<SocketAddr> = tokio::net::lookup_host((host, port))
            .await
            .map(Iterator::collect)
            .unwrap_or_default();
        if found.is_empty() {
            return Err("the host's name cannot be resolved".to_owned());
        }

        if found.iter().all(|address| self.may_call(address.ip())) {
            Ok(found)
        } else {
            Err(PRIVATE_ADDRESS_MESSAGE.to_owned())
        }
    }

    /// Prepares a client for one request, which connects to the first of `addresses` that responds.
    fn client_builder(&self, mut addresses: Vec<SocketAddr>) -> ClientBuilder {
        addresses.truncate(ADDRESSES_MAX);
        // The connection is never reused, so ask the receiver to close it. If a response has no
        // `Content-Length`, the closed connection shows that the response is complete.
        let headers = HeaderMap::from_iter([(CONNECTION, HeaderValue::from_static("close"))]);
        Client::builder()
            .dns_resolver(CheckedAddresses(addresses))
            .no_proxy()
            .redirect(redirect::Policy::none())
            .retry(retry::never())
            .tls_backend_preconfigured(self.tls.clone())
            .http1_only()
            .pool_max_idle_per_host(0)
            // This time is divided among the addresses, so that an unresponsive address does not
            // use up all of it.
            .connect_timeout(self.timeout)
            .default_headers(headers)
            .user_agent(concat!("muster/", env!("CARGO_PKG_VERSION")))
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
        let fetch = async {
            let url = parse_url(request.url)?;
            let addresses = self.resolve(&url).await?;
            let client = self.client_builder(addresses).build().map_err(describe)?;
            let mut builder = match request.form {
                Some(form) => client
                    .post(url)
                    .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
                    .body(form),
                None => client.get(url),
            };
            if let Some(authorization) = request.authorization {
                builder = builder.header(AUTHORIZATION, authorization);
            }

            let sending = builder.header(ACCEPT, "application/json, */*").send();
            let response = sending.await.map_err(describe)?;
            let status = response.status();
            Ok((
                status,
                read_body(response, request.response_bytes_max).await?,
            ))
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
    ) -> Result<Response, String> {
        let url = parse_url(&webhook.url)?;
        let mut addresses = self.resolve(&url).await?;

        // One of the host's IP addresses may accept connections but never respond. If that address
        // were always tried first, every attempt to deliver the webhook would fail. So each attempt
        // starts with a different address.
        let first = delivery.attempts as usize % addresses.len();
        addresses.rotate_left(first);

        let gate = Arc::new(SendGate::default());
        let connector_gate = gate.clone();
        let client = self
            .client_builder(addresses)
            .connector_layer(AndThenLayer::new(move |connection| {
                connector_gate.hold(connection)
            }))
            .build()
            .map_err(describe)?;

        let body = delivery.body(webhook.lost_events).bytes();
        let request = client
            .post(url)
            .header(CONTENT_TYPE, "application/json")
            .header("x-webhook-id", delivery.id.to_string())
            .header("x-webhook-event", &delivery.event)
            .header("x-webhook-timestamp", (at.unix_ms() / 1_000).to_string())
            .header("x-webhook-signature", signature(&webhook.secret, &body))
            .body(body);
        tokio::select! {
            response = request.send() => response.map_err(describe),
            () = gate.until_refused(is_still_needed) => Err(NOT_NEEDED_MESSAGE.to_owned()),
        }
    }
}

/// Holds a request back between connecting and sending. Connecting can take seconds, in which the
/// webhook may be deleted or the event erased.
#[derive(Default)]
struct SendGate {
    connected: Notify,
    opened: Notify,
}

impl SendGate {
    async fn hold<Connection>(
        self: Arc<Self>,
        connection: Connection,
    ) -> Result<Connection, BoxError> {
        self.connected.notify_one();
        self.opened.notified().await;
        Ok(connection)
    }

    /// Opens the gate if the connected request is still needed, and in that case never returns.
    async fn until_refused(&self, is_still_needed: ShouldSend<'_>) {
        self.connected.notified().await;
        if is_still_needed.await {
            self.opened.notify_one();
            pending::<()>().await;
        }
    }
}

const NOT_NEEDED_MESSAGE: &str =
    "the webhook request was not sent, because the delivery is no longer needed";
const TIMEOUT_MESSAGE: &str = "no answer in time";
const PRIVATE_ADDRESS_MESSAGE: &str = "is an address that is not public. Use a public address, or ask the operator to add \
    the private network to the setting `webhooks.allow_private`";

fn parse_url(text: &str) -> Result<Url, String> {
    // `Url` alone would repair much that is malformed, such as blanks and missing slashes.
    let uri: Uri = text.parse().map_err(|_| "not a URL".to_owned())?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) {
        return Err("must begin with https:// or http://".to_owned());
    }

    let authority = uri.authority().ok_or("must include a host")?.as_str();
    if authority.contains('@') {
        return Err("must not contain a user name or password".to_owned());
    }
    if authority.ends_with(':') {
        return Err("must have a port number after the colon".to_owned());
    }

    let url = Url::parse(text).map_err(|error| format!("not a URL: {error}"))?;
    if !url.port_or_known_default().is_some_and(is_port_allowed) {
        return Err(
            "must not use a port that is reserved for another protocol, such as 25 (SMTP)"
                .to_owned(),
        );
    }
    Ok(url)
}

/// Describes a failed request by its first cause, and without its URL, which may hold a secret.
fn describe(error: reqwest::Error) -> String {
    let stage = if error.is_connect() {
        "cannot connect"
    } else {
        "HTTP"
    };
    let error = error.without_url();
    let outermost: &dyn std::error::Error = &error;
    let causes = iter::successors(Some(outermost), |error| (*error).source());
    format!("{stage}: {}", causes.last().unwrap_or(outermost))
}

/// Reads a response's body. Stops and fails once the body exceeds `bytes_max`.
async fn read_body(response: Response, bytes_max: usize) -> Result<Bytes, String> {
    let body = axum::body::Body::new(reqwest::Body::from(response));
    axum::body::to_bytes(body, bytes_max)
        .await
        .map_err(|error| format!("HTTP: {error}"))
}

/// The signature of a body: base64 of its HMAC-SHA256.
fn signature(secret: &str, body: &[u8]) -> String {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    STANDARD.encode(hmac::sign(&key, body).as_ref())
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
        let url = parse_url(url)?;
        match timeout(CHECK_TIMEOUT, self.resolve(&url)).await {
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
                let wait_ms = retry_after_ms(response.status(), response.headers(), at);
                let answered = WebhookResponse {
                    status: response.status().as_u16(),
                    wait_ms,
                };
                let _ = timeout(DRAIN_TIMEOUT, read_body(response, RESPONSE_BYTES_MAX)).await;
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
