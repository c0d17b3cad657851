//! Requests to Muster, each tried once.
//!
//! The `muster` command reports a failure at once, so it calls this directly. Workers and clients
//! call it through `client::api`, which repeats requests.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use serde_json::Value;
use tokio::time::timeout;

use crate::connector::{Connector, is_http, with_causes};
use crate::dialer::system_roots;
use crate::error::Error;
use crate::key::KeyFn;
use crate::limits::MIB;
use crate::proxy;
use crate::settings::base_url;
use crate::sse::Events;

/// Time for a response's head, and again for its body. A node answers sooner even while its store
/// is down.
const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 16 * MIB;
pub const NOT_MUSTER: &str = "the response did not come from Muster's API";

#[derive(Debug)]
pub enum RequestError {
    /// The URL cannot be used.
    Address(String),
    /// The token cannot be sent in a header.
    Token,
    /// The server cannot be reached, or hung up.
    Unreachable { url: String, why: String },
    /// `message` is the server's own.
    Refused { status: u16, message: String },
}

impl RequestError {
    /// Whether the same request may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. }
                | Self::Refused {
                    status: 408 | 429 | 500..,
                    ..
                }
        )
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(url) => write!(f, "{url} is not an http:// or https:// address"),
            Self::Token => f.write_str("the token contains invalid characters; copy it again"),
            Self::Unreachable { url, why } => write!(f, "{url}: {why}"),
            Self::Refused { status, message } => write!(f, "{status}: {message}"),
        }
    }
}

impl std::error::Error for RequestError {}

type Result<T, E = RequestError> = std::result::Result<T, E>;

/// Where Muster is, and the credential for it.
#[derive(Clone)]
pub struct HttpClient {
    url: String,
    token: Option<String>,
    /// [`Self::with_current_key`] takes the token from here.
    pub(crate) key_fn: Option<KeyFn>,
    pub(crate) connector: Connector,
}

impl HttpClient {
    /// Takes the URL as people type it. A malformed URL or token fails each request.
    #[must_use]
    pub fn new(url: &str, token: Option<String>, roots: RootCertStore) -> Self {
        Self {
            url: base_url(url),
            token,
            key_fn: None,
            connector: Connector::new(roots).using_proxy(true),
        }
    }

    /// For a program, which should fail at its start if the URL or the key is malformed. Trusts the
    /// system's certificates.
    pub(crate) fn checked(url: &str, key: &str) -> Result<Self, Error> {
        let client = Self::without_key(url)?;
        bearer(key.trim())
            .map_err(|_| Error::new("the key contains invalid characters. Copy the key again"))?;
        Ok(client.with_token(key.trim()))
    }

    /// Like [`Self::checked`], for a key that changes.
    pub(crate) fn with_key_fn(url: &str, key_fn: KeyFn) -> Result<Self, Error> {
        Ok(Self {
            key_fn: Some(key_fn),
            ..Self::without_key(url)?
        })
    }

    fn without_key(url: &str) -> Result<Self, Error> {
        let invalid = || {
            Error::new(
                "Muster's URL must look like http://HOST:PORT. The scheme can also be https, ws or wss",
            )
        };
        let url: Uri = url.trim().parse().map_err(|_| invalid())?;
        let (scheme, roots) = match url.scheme_str() {
            Some("http" | "ws") => ("http", RootCertStore::empty()),
            Some("https" | "wss") => ("https", trusted_roots()?),
            _ => return Err(invalid()),
        };

        let authority = url
            .authority()
            .filter(|authority| !authority.as_str().contains('@'))
            .ok_or_else(invalid)?;
        let path = url
            .path()
            .trim_end_matches('/')
            .trim_end_matches("/socket/host");

        let url = format!("{scheme}://{authority}{path}");
        proxy::of_environment(&url.parse::<Uri>()?)?;
        Ok(Self {
            url,
            token: None,
            key_fn: None,
            connector: Connector::new(roots).using_proxy(true),
        })
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The URL's host and port.
    pub(crate) fn authority(&self) -> &str {
        self.url.split('/').nth(2).unwrap_or_default()
    }

    /// For an error's text: " through the proxy HOST:PORT", or nothing.
    pub(crate) fn route(&self) -> String {
        self.url
            .parse::<Uri>()
            .map(|url| self.connector.route(&url))
            .unwrap_or_default()
    }

    /// The same server, which may not listen yet.
    #[must_use]
    pub fn waiting(self) -> Self {
        Self {
            connector: self.connector.waiting(),
            ..self
        }
    }

    /// The same server, which runs on this machine whatever its address is.
    #[must_use]
    pub fn without_proxy(self) -> Self {
        Self {
            connector: self.connector.using_proxy(false),
            ..self
        }
    }

    /// The same server, with another credential.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: Some(token.to_owned()),
            ..self.clone()
        }
    }

    /// The same server, with what the key's function gives now.
    pub(crate) async fn with_current_key(&self) -> Result<Self, Error> {
        match &self.key_fn {
            Some(key_fn) => Ok(self.with_token(&key_fn.call().await?)),
            None => Ok(self.clone()),
        }
    }

    /// Returns the response's `data`.
    pub async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let (status, bytes) = self.send_with(method, path, &[], body).await?;
        read_data(status, &bytes)
    }

    /// Sends further headers, and returns the response's status and body as they are.
    pub fn send_with<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        headers: &'a [(&str, &str)],
        body: Option<&Value>,
    ) -> BoxFuture<'a, Result<(u16, Bytes)>> {
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        Box::pin(async move {
            self.collect(self.open(method, path, headers, body).await?)
                .await
        })
    }

    /// Gets a whole response envelope, with `data` and `meta`.
    pub async fn envelope(&self, path: &str) -> Result<Value> {
        let (status, bytes) = self.send_with(Method::GET, path, &[], None).await?;
        let answer: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if status == 200 && answer.get("data").is_some() {
            Ok(answer)
        } else {
            Err(refusal(status, &bytes))
        }
    }

    /// Opens an event stream that continues after an event id.
    pub fn events<'a>(&'a self, path: &'a str, after: &'a str) -> BoxFuture<'a, Result<Events>> {
        Box::pin(async move {
            let response = self
                .open(Method::GET, path, &Events::headers(after), Bytes::new())
                .await?;
            if Events::are_in(&response) {
                return Ok(Events::new(response.into_body()));
            }
            let (status, bytes) = self.collect(response).await?;
            Err(refusal(status, &bytes))
        })
    }

    /// Performs a WebSocket handshake and returns the connection.
    pub fn websocket<'a>(
        &'a self,
        path: &'a str,
        subprotocol: Option<&'a str>,
    ) -> BoxFuture<'a, Result<TokioIo<Upgraded>>> {
        Box::pin(async move {
            let key = fastwebsockets::handshake::generate_key();
            let mut headers = vec![
                ("connection", "upgrade"),
                ("upgrade", "websocket"),
                ("sec-websocket-version", "13"),
                ("sec-websocket-key", key.as_str()),
            ];

            if let Some(subprotocol) = subprotocol {
                headers.push(("sec-websocket-protocol", subprotocol));
            }

            let response = self.open(Method::GET, path, &headers, Bytes::new()).await?;
            if response.status() == StatusCode::SWITCHING_PROTOCOLS {
                let upgraded = hyper::upgrade::on(response).await;
                return upgraded
                    .map(TokioIo::new)
                    .map_err(|error| self.unreachable(&error));
            }

            let (status, bytes) = self.collect(response).await?;
            Err(refusal(status, &bytes))
        })
    }

    /// Builds a request with the credential and an absolute URI.
    pub(crate) fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Request<Bytes>> {
        let url = format!("{}{path}", self.url);
        let mut request = Request::builder()
            .method(method)
            .uri(&url)
            .header(CONTENT_TYPE, "application/json");

        for (name, value) in headers {
            request = request.header(*name, *value);
        }

        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, bearer(token)?);
        }

        request
            .body(body)
            .ok()
            .filter(|request| is_http(request.uri()))
            .ok_or(RequestError::Address(url))
    }

    async fn open(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Incoming>> {
        let sending = self
            .connector
            .send(self.request(method, path, headers, body)?);
        let response = timeout(TIMEOUT, sending)
            .await
            .map_err(|_| self.unreachable(&"timed out"))?;
        let response = response.map_err(|error| self.unreachable(&error))?;
        let kind = response
            .headers()
            .get(CONTENT_TYPE)
            .map(HeaderValue::as_bytes)
            .unwrap_or_default();

        // Muster's errors are JSON, so this one may be the proxy's.
        let is_foreign_error =
            response.status().as_u16() >= 400 && !kind.starts_with(b"application/json");
        if is_foreign_error && !self.route().is_empty() {
            return Err(self.unreachable(&format!("HTTP {}", response.status())));
        }
        Ok(response)
    }

    async fn collect(&self, response: Response<Incoming>) -> Result<(u16, Bytes)> {
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
        let body = timeout(TIMEOUT, body)
            .await
            .map_err(|_| self.unreachable(&"timed out"))?;
        Ok((
            status,
            body.map_err(|error| self.unreachable(&with_causes(&*error)))?
                .to_bytes(),
        ))
    }

    fn unreachable(&self, why: &dyn fmt::Display) -> RequestError {
        RequestError::Unreachable {
            url: self.url.clone(),
            why: format!("{why}{}", self.route()),
        }
    }
}

fn bearer(token: &str) -> Result<HeaderValue> {
    HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| RequestError::Token)
}

fn trusted_roots() -> Result<RootCertStore, Error> {
    let roots = system_roots();
    if roots.is_empty() {
        return Err(Error::new(
            "no trusted certificates were found: set SSL_CERT_FILE to the path of a CA bundle",
        ));
    }
    Ok(roots)
}

/// A successful response's `data`, or its whole body if it has no envelope.
pub fn read_data(status: u16, bytes: &[u8]) -> Result<Value> {
    if !(200..300).contains(&status) {
        return Err(refusal(status, bytes));
    }
    let answer: Value = serde_json::from_slice(bytes).unwrap_or_default();
    Ok(answer.get("data").cloned().unwrap_or(answer))
}

fn refusal(status: u16, bytes: &[u8]) -> RequestError {
    let answer: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let Some(first) = answer["errors"].get(0) else {
        return RequestError::Refused {
            status,
            message: NOT_MUSTER.into(),
        };
    };

    let text = |field: &str| first[field].as_str().unwrap_or_default();
    let place = if text("field").is_empty() {
        String::new()
    } else {
        format!(" ({})", text("field"))
    };

    let state = first["details"]["status"]
        .as_str()
        .map(|state| format!(" (status: {state})"))
        .unwrap_or_default();
    RequestError::Refused {
        status,
        message: format!("{}{place}: {}{state}", text("code"), text("message")),
    }
}
