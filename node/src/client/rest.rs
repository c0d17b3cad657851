//! A small HTTP client for the command line and the demo: one connection per request.

use std::time::Duration;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use muster_agents::settings::base_url;
use muster_agents::sse::Events;
use muster_protocol::agents::account::Secret;
use rustls::RootCertStore;
use serde_json::Value;

use super::connector::{Connector, is_http};

/// Time for a response's head, and again for its body. A node answers sooner even while its store is down.
const TIMEOUT: Duration = Duration::from_secs(60);
pub const NOT_MUSTER: &str = "not a response of Muster's API";
/// Bytes of an answer.
const ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The address cannot be used.
    #[error("{0} is not an http:// or https:// address")]
    Address(String),
    /// The token cannot be sent, so it is none.
    #[error("the token has characters that no token has; copy it again")]
    Token,
    /// The server cannot be reached, or hung up.
    #[error("{0}: {1}")]
    Unreachable(String, String),
    #[error("{status}: {message}")]
    Refused {
        status: u16,
        /// As the server put it.
        message: String,
    },
}

impl ClientError {
    /// Whether the same request may succeed later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Unreachable(..) | Self::Refused { status: 408 | 429 | 500.., .. })
    }
}

/// A server, and who speaks to it.
#[derive(Clone)]
pub struct Client {
    base: String,
    token: Option<Secret>,
    connector: Connector,
}

impl Client {
    /// For a server at `base`, such as `http://127.0.0.1:4000`, or as people write that.
    #[must_use]
    pub fn new(base: &str, token: Option<String>, roots: RootCertStore) -> Self {
        let token = token.as_deref().and_then(Secret::presented);
        Self { base: base_url(base), token, connector: Connector::new(roots) }
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.base
    }

    /// The same server, which may not listen yet.
    #[must_use]
    pub fn waiting(self) -> Self {
        Self { connector: self.connector.waiting(), ..self }
    }

    /// The same server, as somebody else.
    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: Secret::presented(token), ..self.clone() }
    }

    pub async fn send(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value, ClientError> {
        let (status, bytes) = self.send_with(method, path, &[], body).await?;
        read_answer(status, &bytes)
    }

    /// Sends a request with headers of its own; gives status and body as they are.
    pub async fn send_with(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<(u16, Bytes), ClientError> {
        let response = self.open(method, path, headers, body).await?;
        self.collect(response).await
    }

    /// Gets a whole response envelope, with `data` and `meta`.
    pub async fn envelope(&self, path: &str) -> Result<Value, ClientError> {
        let (status, bytes) = self.send_with(Method::GET, path, &[], None).await?;
        let answer: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        if status == 200 && answer.get("data").is_some() { Ok(answer) } else { Err(refusal(status, &bytes)) }
    }

    /// Opens an event stream that continues after an event id.
    pub async fn events(&self, path: &str, after: &str) -> Result<Events, ClientError> {
        let headers = [("accept", "text/event-stream"), ("last-event-id", after)];
        let response = self.open(Method::GET, path, &headers, None).await?;
        if Events::are_in(&response) {
            return Ok(Events::new(response.into_body()));
        }
        let (status, bytes) = self.collect(response).await?;
        Err(refusal(status, &bytes))
    }

    /// Performs a WebSocket handshake and returns the connection.
    pub async fn websocket(&self, path: &str) -> Result<TokioIo<Upgraded>, ClientError> {
        let key = fastwebsockets::handshake::generate_key();
        let headers = [
            ("connection", "upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", key.as_str()),
        ];
        let response = self.open(Method::GET, path, &headers, None).await?;
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            return hyper::upgrade::on(response)
                .await
                .map(TokioIo::new)
                .map_err(|error| self.unreachable(error));
        }
        let (status, bytes) = self.collect(response).await?;
        Err(refusal(status, &bytes))
    }

    fn unreachable(&self, why: impl ToString) -> ClientError {
        ClientError::Unreachable(self.base.clone(), why.to_string())
    }

    async fn collect(&self, response: Response<Incoming>) -> Result<(u16, Bytes), ClientError> {
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect();
        let body = tokio::time::timeout(TIMEOUT, body).await.map_err(|_| self.unreachable("timed out"))?;
        Ok((status, body.map_err(|error| self.unreachable(error))?.to_bytes()))
    }

    async fn open(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, ClientError> {
        // Boxed because TLS state would make every caller's future large.
        let request = Box::pin(self.request(method, path, headers, body));
        tokio::time::timeout(TIMEOUT, request).await.map_err(|_| self.unreachable("timed out"))?
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        headers: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Response<Incoming>, ClientError> {
        let address = format!("{}{path}", self.base);
        let mut request = Request::builder().method(method).uri(&address);
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        if let Some(token) = &self.token {
            let shown = format!("Bearer {}", token.reveal());
            let shown = HeaderValue::from_str(&shown).map_err(|_| ClientError::Token)?;
            request = request.header(AUTHORIZATION, shown);
        }
        let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
        let request = request
            .header(CONTENT_TYPE, "application/json")
            .body(Full::new(body))
            .map_err(|_| ClientError::Address(address.clone()))?;
        if !is_http(request.uri()) {
            return Err(ClientError::Address(address));
        }
        self.connector.send(request).await.map_err(|error| self.unreachable(error))
    }
}

pub fn read_answer(status: u16, bytes: &[u8]) -> Result<Value, ClientError> {
    if !(200..300).contains(&status) {
        return Err(refusal(status, bytes));
    }
    let answer: Value = serde_json::from_slice(bytes).unwrap_or_default();
    Ok(answer.get("data").cloned().unwrap_or(answer))
}

fn refusal(status: u16, bytes: &[u8]) -> ClientError {
    let answer: Value = serde_json::from_slice(bytes).unwrap_or_default();
    let Some(first) = answer["errors"].get(0) else {
        return ClientError::Refused { status, message: NOT_MUSTER.into() };
    };
    let text = |field: &str| first[field].as_str().unwrap_or_default();
    let place = if text("field").is_empty() { String::new() } else { format!(" ({})", text("field")) };
    let state =
        first["details"]["status"].as_str().map(|state| format!(" (status: {state})")).unwrap_or_default();
    ClientError::Refused { status, message: format!("{}{place}: {}{state}", text("code"), text("message")) }
}
