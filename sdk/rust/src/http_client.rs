//! Sends requests to Muster, without retries.
//!
//! The `muster` command reports a failure at once, so it uses this module directly. Workers and
//! clients use it through `client::transport::api`, which retries requests.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use reqwest::Body;
use rustls::RootCertStore;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::time::timeout;

use crate::connector::{Connector, is_http, system_roots, with_causes};
use crate::error::{Error, ErrorDetails};
use crate::json::{into_record, objects_or_default, or_default, view};
use crate::key::KeyFn;
use crate::limits::MIB;
use crate::settings::base_url;
use crate::sse::Events;
use crate::version_check::{
    CheckFailure, LIBRARY_TOO_OLD, SERVER_TOO_OLD, VERSION, VERSION_HEADER, VERSION_PATH,
    VersionCheck, no_route_message,
};

/// How long to wait for a response's headers. The body then gets the same amount of time again. A
/// node responds within this limit even while its store is down.
const TIMEOUT: Duration = Duration::from_secs(60);
const RESPONSE_BYTES_MAX: usize = 16 * MIB;
pub const NOT_MUSTER: &str = "the response did not come from Muster's API";

#[derive(Debug)]
pub enum RequestError {
    /// The URL cannot be used.
    Address(String),
    /// A name or an id in the path is `.` or `..`.
    DotSegment,
    /// The token cannot be sent in a header.
    Token,
    /// The server cannot be reached, or it closed the connection.
    Unreachable { url: String, why: String },
    /// The server rejected the request with this `message`.
    Refused { status: u16, message: String },
    /// The versions of the server and of this program do not match. `code` says which is too old.
    Incompatible { code: &'static str, message: String },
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
            Self::DotSegment => f.write_str("\".\" and \"..\" cannot be used as a name or an id"),
            Self::Token => f.write_str("the token contains invalid characters; copy it again"),
            Self::Unreachable { url, why } => write!(f, "{url}: {why}"),
            Self::Refused { status, message } => write!(f, "{status}: {message}"),
            Self::Incompatible { message, .. } => f.write_str(message),
        }
    }
}

impl std::error::Error for RequestError {}

type Result<T, E = RequestError> = std::result::Result<T, E>;

/// The URL of a Muster server, and the credential to use for it.
#[derive(Clone)]
pub struct HttpClient {
    url: String,
    token: Option<String>,
    /// The function from which [`Self::with_current_key`] gets the token.
    pub(crate) key_fn: Option<KeyFn>,
    pub(crate) connector: Connector,
    /// `None` if this client talks to a server of any version.
    version_check: Option<Arc<VersionCheck>>,
}

impl HttpClient {
    /// Creates a client. The URL may omit its scheme. If the URL or the token is malformed, each
    /// request fails.
    #[must_use]
    pub fn new(url: &str, token: Option<String>, roots: RootCertStore) -> Self {
        let url = base_url(url);
        let mut connector = Connector::new(roots);
        if let Ok(server) = url.parse() {
            connector = connector.with_proxy_for(&server);
        }

        Self {
            url,
            token,
            key_fn: None,
            connector,
            version_check: Some(Arc::default()),
        }
    }

    /// Creates a client that trusts the system's certificates. Unlike [`Self::new`], this fails
    /// immediately if the URL or the key is malformed.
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

        let client = Self::new(&format!("{scheme}://{authority}{path}"), None, roots);
        client.connector.proxy()?;
        Ok(client)
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The URL's host and port.
    pub(crate) fn authority(&self) -> &str {
        self.url.split('/').nth(2).unwrap_or_default()
    }

    /// Returns a client that retries refused connections, for a server that may still be starting.
    #[must_use]
    pub fn waiting(self) -> Self {
        Self {
            connector: self.connector.waiting(),
            ..self
        }
    }

    /// Returns a client that ignores the proxy variables, for a server that is known to run on this
    /// machine.
    #[must_use]
    pub fn without_proxy(self) -> Self {
        Self {
            connector: self.connector.without_proxy(),
            ..self
        }
    }

    /// Returns a client that neither checks the server's version nor states its own. Use it for
    /// probes, which must work with any node.
    #[must_use]
    pub fn without_version_check(self) -> Self {
        Self {
            version_check: None,
            ..self
        }
    }

    /// Returns a client for the same server, with another credential.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self {
            token: Some(token.to_owned()),
            ..self.clone()
        }
    }

    /// Calls the key function, and returns a client that uses the resulting key. Without a key
    /// function, this returns an unchanged copy of the client.
    pub(crate) async fn with_current_key(&self) -> Result<Self, Error> {
        match &self.key_fn {
            Some(key_fn) => Ok(self.with_token(&key_fn.call().await?)),
            None => Ok(self.clone()),
        }
    }

    /// Returns whether the credential is an end user's token, as opposed to an agent's key.
    pub(crate) fn has_user_token(&self) -> bool {
        self.token.as_ref().is_some_and(|token| token.contains('.'))
    }

    /// Returns the response's `data`.
    pub async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let (status, bytes) = self.send_with(method, path, &[], body).await?;
        read_data(status, &bytes)
    }

    /// Sends a request with additional headers, and returns the response's status and unparsed
    /// body.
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

    /// Sends a GET request, and returns the complete response envelope, with `data` and `meta`.
    pub async fn envelope(&self, path: &str) -> Result<Value> {
        let (status, bytes) = self.send_with(Method::GET, path, &[], None).await?;
        let envelope: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if status == 200 && envelope.get("data").is_some() {
            Ok(envelope)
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
    ) -> Result<Request<Bytes>, Error> {
        let request = self.authorized_request(method, path, headers, body);
        request.map_err(|error| match error {
            RequestError::DotSegment => Error::coded("invalid_payload", error.to_string()),
            error => error.into(),
        })
    }

    fn authorized_request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Request<Bytes>> {
        let mut request = self.anonymous_request(method, path, headers, body)?;
        if let Some(token) = &self.token {
            request.headers_mut().insert(AUTHORIZATION, bearer(token)?);
        }
        Ok(request)
    }

    fn anonymous_request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Request<Bytes>> {
        let url = format!("{}{path}", self.url);
        if has_dot_segment(path) {
            return Err(RequestError::DotSegment);
        }

        let mut request = Request::builder()
            .method(method)
            .uri(&url)
            .header(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        if self.version_check.is_some() {
            request = request.header(VERSION_HEADER, HeaderValue::from_static(VERSION));
        }
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }

        request
            .body(body)
            .ok()
            .filter(|request| is_http(request.uri()))
            .ok_or(RequestError::Address(url))
    }

    /// Call this before sending a request. It asks the server only until a check has passed.
    pub(crate) async fn check_version(&self) -> Result<(), CheckFailure> {
        let check = match &self.version_check {
            Some(check) if !check.has_passed() => check,
            _ => return Ok(()),
        };
        let request = self
            .anonymous_request(Method::GET, VERSION_PATH, &[], Bytes::new())
            .map_err(|error| CheckFailure::Unreachable(error.to_string()))?;
        check.run(&self.connector, request).await
    }

    async fn open(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response<Body>> {
        let request = self.authorized_request(method, path, headers, body)?;
        let checked = self.check_version().await;
        checked.map_err(|failure| self.check_error(failure))?;

        let response = timeout(TIMEOUT, self.connector.send(request))
            .await
            .map_err(|_| self.unreachable(&"timed out"))?;
        response.map_err(|error| self.unreachable(&error))
    }

    fn check_error(&self, failure: CheckFailure) -> RequestError {
        match failure {
            CheckFailure::Unreachable(why) => self.unreachable(&why),
            CheckFailure::NoRoute => RequestError::Incompatible {
                code: SERVER_TOO_OLD,
                message: no_route_message(&self.url),
            },
            CheckFailure::Rejected { status, body } => self
                .proxy_error(status, &body)
                .unwrap_or_else(|| refusal(status, &body)),
        }
    }

    /// Muster's error responses are always JSON. If a proxy is in use, an error in another format
    /// probably comes from the proxy, so Muster is reported as unreachable.
    fn proxy_error(&self, status: u16, body: &[u8]) -> Option<RequestError> {
        let is_from_proxy = status >= 400
            && !self.connector.route().is_empty()
            && serde_json::from_slice::<IgnoredAny>(body).is_err();
        is_from_proxy.then(|| self.unreachable(&format!("HTTP {status}")))
    }

    async fn collect(&self, response: Response<Body>) -> Result<(u16, Bytes)> {
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect();
        let body = timeout(TIMEOUT, body)
            .await
            .map_err(|_| self.unreachable(&"timed out"))?;
        let body = body.map_err(|error| self.unreachable(&with_causes(&*error)))?;
        let body = body.to_bytes();
        match self.proxy_error(status, &body) {
            Some(error) => Err(error),
            None => Ok((status, body)),
        }
    }

    fn unreachable(&self, why: &dyn fmt::Display) -> RequestError {
        RequestError::Unreachable {
            url: self.url.clone(),
            why: format!("{why}{}", self.connector.route()),
        }
    }
}

/// `reqwest` resolves the segments `.` and `..` even if they are percent-encoded, so a request for
/// such a name would reach another resource.
fn has_dot_segment(path: &str) -> bool {
    let route = path.split('?').next().unwrap_or_default();
    route
        .split('/')
        .any(|segment| matches!(segment, "." | ".." | "%2E" | "%2E%2E"))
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
    let envelope: Value = serde_json::from_slice(bytes).unwrap_or_default();
    Ok(envelope.get("data").cloned().unwrap_or(envelope))
}

/// The body of an error response from the REST API.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ErrorEnvelope {
    #[serde(deserialize_with = "objects_or_default")]
    pub errors: Vec<ApiProblem>,
}

/// One error in a response. The REST API sends a list of these objects, while the realtime API
/// sends a single one as the whole body.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ApiProblem {
    /// The error code of the REST API.
    #[serde(deserialize_with = "or_default")]
    pub code: String,
    /// The error code of the realtime API.
    #[serde(deserialize_with = "or_default")]
    pub error: Option<String>,
    #[serde(deserialize_with = "or_default")]
    pub message: String,
    #[serde(deserialize_with = "or_default")]
    pub field: Option<String>,
    pub details: Value,
}

fn refusal(status: u16, bytes: &[u8]) -> RequestError {
    let envelope: ErrorEnvelope = into_record(serde_json::from_slice(bytes).unwrap_or_default());
    let Some(problem) = envelope.errors.first() else {
        return RequestError::Refused {
            status,
            message: NOT_MUSTER.into(),
        };
    };

    let mut codes = [SERVER_TOO_OLD, LIBRARY_TOO_OLD].into_iter();
    if let Some(code) = codes.find(|code| code.eq_ignore_ascii_case(&problem.code)) {
        let message = problem.message.clone();
        return RequestError::Incompatible { code, message };
    }

    let mut message = problem.code.clone();
    if let Some(field) = problem.field.as_ref().filter(|field| !field.is_empty()) {
        message += &format!(" ({field})");
    }
    message += &format!(": {}", problem.message);
    if let Some(state) = view::<ErrorDetails<'_>>(&problem.details).status {
        message += &format!(" (status: {state})");
    }

    RequestError::Refused { status, message }
}

#[cfg(test)]
mod tests;
