//! Sends REST requests and reads event streams, with retries while the server is unavailable.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use reqwest::Body;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use crate::error::{Error, Result};
use crate::http_client::{ApiProblem, ErrorEnvelope, HttpClient};
use crate::json::{into_record, object_or_default, or_default, view};
use crate::key::KeyFn;
use crate::parts::Turn;
use crate::settings;
use crate::sse::{Event, Events};
use crate::version_check::{CheckFailure, SERVER_TOO_OLD, no_route_message};

/// How long to keep retrying a server that has never responded. The time is short, because the URL
/// is probably wrong.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to keep retrying a server that has responded before.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
const CONCURRENT_REQUESTS: usize = 32;

/// Returns a random idempotency key.
pub fn random_key() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// The fields of a list response that are needed to fetch the next page.
#[derive(Default, Deserialize)]
#[serde(default)]
struct PageEnvelope {
    #[serde(deserialize_with = "or_default")]
    data: Vec<IgnoredAny>,
    #[serde(deserialize_with = "object_or_default")]
    meta: PageMeta,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PageMeta {
    #[serde(deserialize_with = "object_or_default")]
    pagination: Pagination,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Pagination {
    #[serde(deserialize_with = "or_default")]
    cursor: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ProblemDetails<'a> {
    /// A more specific error code than that of the problem itself.
    #[serde(deserialize_with = "or_default")]
    reason: Option<&'a str>,
}

pub fn percent_encoded(name: &str) -> impl Display {
    utf8_percent_encode(name, NON_ALPHANUMERIC)
}

pub fn task_path(id: &str, rest: &str) -> String {
    format!("/api/v1/tasks/{}{rest}", percent_encoded(id))
}

fn request_body(body: &Value) -> Bytes {
    if body.is_null() {
        Bytes::new()
    } else {
        body.to_string().into()
    }
}

fn response_data(mut envelope: Value) -> Value {
    envelope
        .get_mut("data")
        .map(Value::take)
        .unwrap_or(envelope)
}

fn parse_page_items<'a, T: DeserializeOwned>(
    pages: impl Iterator<Item = &'a Bytes>,
) -> Result<Vec<T>> {
    #[derive(Deserialize)]
    struct Page<T> {
        data: Vec<T>,
    }

    let mut items = Vec::new();
    for page in pages {
        items.extend(serde_json::from_slice::<Page<T>>(page)?.data);
    }
    Ok(items)
}

/// Exponential backoff over a series of consecutive failures.
#[derive(Default)]
pub struct Backoff {
    failures: u32,
    since: Option<Instant>,
}

impl Backoff {
    /// Sleeps before the next try. The delay stays well below ten seconds, because a worker that is
    /// disconnected for ten seconds loses its tasks.
    pub async fn pause(&mut self, error: &Error) {
        let backoff_ms = 125 << self.failures.min(4);
        self.failures = self.failures.saturating_add(1);

        let jittered_ms = rand::random_range(backoff_ms / 2..=backoff_ms);
        let delay_ms = error.known_details().retry_after_ms + jittered_ms;
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }

    /// Like [`Self::pause`], but returns the error if it is permanent, or if the failures have
    /// lasted too long.
    pub async fn pause_or_fail(&mut self, error: Error, has_responded: bool) -> Result {
        let retry_for = if has_responded {
            OUTAGE_TIMEOUT
        } else {
            FIRST_CONTACT_TIMEOUT
        };
        if !error.is_retryable()
            || self.since.get_or_insert_with(Instant::now).elapsed() > retry_for
        {
            return Err(error);
        }
        self.pause(&error).await;
        Ok(())
    }
}

/// The state that one request or stream carries from one try to the next.
#[derive(Default)]
pub struct RetryState {
    backoff: Backoff,
    /// The HTTP client with the current key. Retries reuse this client until Muster rejects the
    /// key. They do not fetch a new key each time, because the application's key function may also
    /// fail during an outage.
    client: Option<HttpClient>,
    /// Whether the key was renewed after the last failure.
    has_renewed: bool,
}

impl RetryState {
    /// Forgets earlier failures, before a stream reads its next item.
    pub fn reset(&mut self) {
        self.backoff = Backoff::default();
        self.has_renewed = false;
    }

    pub async fn client(&mut self, api: &Api) -> Result<&HttpClient> {
        let client = match self.client.take() {
            Some(client) => client,
            None => api.http.with_current_key().await?,
        };
        Ok(self.client.insert(client))
    }
}

pub struct Api {
    pub url: String,
    pub http: HttpClient,
    /// Advice that is appended to the error when the server rejects the key.
    key_advice: String,
    has_responded: AtomicBool,
    pub concurrency: Semaphore,
    /// When the client last asked why a task is still queued.
    pub last_queue_check: Mutex<Option<Instant>>,
}

impl Api {
    pub fn new(url: &str, key: &str, key_name: &str) -> Result<Arc<Self>> {
        let url = settings::base_url(settings::unquoted(url));
        let key = settings::unquoted(key);
        if !settings::is_key(key) {
            return Err(settings::missing_key_error(key_name));
        }

        let is_token = key.contains('.');
        let key_advice = if is_token {
            String::new()
        } else {
            format!(": set {key_name} to the key of an agent on that server")
        };
        Self::from_http(HttpClient::checked(&url, key), url, key_advice)
    }

    pub fn with_key_fn(url: &str, key_fn: KeyFn) -> Result<Arc<Self>> {
        let url = settings::base_url(settings::unquoted(url));
        Self::from_http(HttpClient::with_key_fn(&url, key_fn), url, String::new())
    }

    fn from_http(http: Result<HttpClient>, url: String, key_advice: String) -> Result<Arc<Self>> {
        let invalid = |error| {
            Error::coded(
                "invalid_url",
                format!("MUSTER_URL cannot be used: {error}."),
            )
        };
        let mut http = http.map_err(invalid)?;
        http.connector = http.connector.connecting_within(FIRST_CONTACT_TIMEOUT);
        Ok(Arc::new(Self {
            http,
            url,
            key_advice,
            has_responded: AtomicBool::new(false),
            concurrency: Semaphore::new(CONCURRENT_REQUESTS),
            last_queue_check: Mutex::new(None),
        }))
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.request(Method::GET, path, &Value::Null).await
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.request(Method::POST, path, body).await
    }

    pub async fn request(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let (envelope, _) = self.exchange(method, path, request_body(body)).await?;
        Ok(response_data(envelope))
    }

    /// Like [`Self::request`], but without retries.
    pub fn request_once<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: &'a Value,
    ) -> BoxFuture<'a, Result<Value>> {
        Box::pin(async move {
            let client = self.http.with_current_key().await?;
            let request = client.request(method, path, &[], request_body(body))?;
            let (envelope, _) = self.exchange_once(request).await?;
            Ok(response_data(envelope))
        })
    }

    /// Reads all pages of a conversation history, and returns the oldest turn first.
    pub async fn turns<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        parse_page_items(self.pages(path, usize::MAX).await?.iter().rev())
    }

    /// Reads all pages of a list.
    pub async fn list(&self, path: &str) -> Result<Vec<Value>> {
        self.list_up_to(path, usize::MAX).await
    }

    pub async fn list_up_to(&self, path: &str, count: usize) -> Result<Vec<Value>> {
        let mut items = parse_page_items(self.pages(path, count).await?.iter())?;
        items.truncate(count);
        Ok(items)
    }

    /// Reads pages of a list until at least `remaining` items have been read or the list ends, and
    /// returns the pages unparsed. Each page has a cursor, which is the token for requesting the
    /// next page.
    fn pages<'a>(
        &'a self,
        path: &'a str,
        mut remaining: usize,
    ) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let separator = if path.contains('?') { '&' } else { '?' };
            let mut pages = Vec::new();
            let mut next = Some(path.to_owned());
            while let Some(page) = next {
                let (envelope, body) = self.exchange(Method::GET, &page, Bytes::new()).await?;
                pages.push(body);

                let envelope: PageEnvelope = view(&envelope);
                remaining = remaining.saturating_sub(envelope.data.len());
                next = match envelope.meta.pagination.cursor {
                    Some(cursor) if remaining > 0 => Some(format!(
                        "{path}{separator}cursor={}",
                        percent_encoded(&cursor)
                    )),
                    _ => None,
                };
            }

            Ok(pages)
        })
    }

    /// Reads a task's stored output and open questions. The server returns them as a `Turn`, which
    /// is one entry of a history.
    pub async fn turn(&self, task_id: &str) -> Result<Turn> {
        let mut turns = self.get(&task_path(task_id, "/history?limit=1")).await?;
        Ok(into_record(
            turns.get_mut(0).map(Value::take).unwrap_or_default(),
        ))
    }

    pub fn unreachable(&self, why: impl Display) -> Error {
        let url = &self.url;
        let route = self.http.connector.route();
        let advice = if route.is_empty() {
            "start it with `muster dev`"
        } else {
            "add Muster's host name to NO_PROXY"
        };
        let message = format!(
            "Cannot reach Muster at {url}{route} ({why}): {advice}, or correct MUSTER_URL."
        );
        Error::coded("unreachable", message).retryable_if(true)
    }

    /// Sends a request with retries. Returns the response body both parsed and unparsed.
    pub fn exchange<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<(Value, Bytes)>> {
        Box::pin(async move {
            let mut tries = RetryState::default();
            loop {
                let client = tries.client(self).await?;
                let request = client.request(method.clone(), path, &[], body.clone())?;
                match self.exchange_once(request).await {
                    Err(error) => self.recover(error, &mut tries).await?,
                    Ok(response) => return Ok(response),
                }
            }
        })
    }

    /// Prepares the next try by renewing the key or by waiting. Returns the error if the request
    /// should not be retried.
    pub async fn recover(&self, error: Error, tries: &mut RetryState) -> Result {
        let is_refused = matches!(
            error.code(),
            Some("unauthenticated" | "unauthorized" | "forbidden")
        );
        tries.has_renewed = is_refused && self.http.key_fn.is_some() && !tries.has_renewed;
        if tries.has_renewed {
            tries.client = None;
            return Ok(());
        }

        tries
            .backoff
            .pause_or_fail(error, self.has_responded.load(Ordering::Relaxed))
            .await
    }

    /// Reports a failed version check as the failure of the request that waits for the check.
    pub async fn check_version(&self) -> Result {
        let checked = self.http.check_version().await;
        checked.map_err(|failure| match failure {
            CheckFailure::Unreachable(why) => self.unreachable(why),
            CheckFailure::NoRoute => Error::coded(SERVER_TOO_OLD, no_route_message(&self.url)),
            CheckFailure::Rejected { status, body } => {
                self.response_error(status, serde_json::from_slice(&body).unwrap_or_default())
            }
        })
    }

    async fn exchange_once(&self, request: Request<Bytes>) -> Result<(Value, Bytes)> {
        let _permit = self.concurrency.acquire().await;
        let response = self.send(request).await?;
        self.read(response).await
    }

    pub async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>> {
        self.check_version().await?;
        let sent = timeout(RESPONSE_TIMEOUT, self.http.connector.send(request)).await;
        sent.map_err(|_| self.unreachable("timed out"))?
            .map_err(|error| self.unreachable(error))
    }

    pub async fn read(&self, response: Response<Body>) -> Result<(Value, Bytes)> {
        let status = response.status().as_u16();
        let body = timeout(RESPONSE_TIMEOUT, response.into_body().collect()).await;
        let body = body
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| self.unreachable("the response was interrupted"))?
            .to_bytes();

        let envelope: Value = serde_json::from_slice(&body).unwrap_or_default();
        let is_from_muster = ["data", "token", "delivered", "peers", "peerId"]
            .iter()
            .any(|field| envelope.get(field).is_some());
        self.has_responded
            .fetch_or(is_from_muster, Ordering::Relaxed);
        if status < 300 && is_from_muster {
            Ok((envelope, body))
        } else {
            Err(self.response_error(status, envelope))
        }
    }

    /// Converts an error response.
    fn response_error(&self, status: u16, envelope: Value) -> Error {
        let Self {
            url, key_advice, ..
        } = self;
        let problems = view::<ErrorEnvelope>(&envelope).errors;
        let problem: ApiProblem = problems
            .into_iter()
            .next()
            .unwrap_or_else(|| into_record(envelope));

        let reason = view::<ProblemDetails<'_>>(&problem.details).reason;
        let code = reason.or(problem.error.as_deref()).unwrap_or("unreachable");
        let message = match code {
            "unreachable" => self.unreachable(format!("HTTP {status}")).to_string(),
            "unauthenticated" => {
                format!("{url} rejected this key ({}){key_advice}.", problem.message)
            }
            "route_not_found" | "method_not_allowed" => {
                format!("{url} does not have this API route: correct MUSTER_URL.")
            }
            _ => problem.message,
        };

        let mut details = problem.details.clone();
        if let Some(details) = details.as_object_mut()
            && let Some(field) = problem.field
        {
            details.insert("field".into(), field.into());
        }

        let is_transient = matches!(status, 408 | 429 | 500..) || code == "idempotency_pending";
        Error::coded(code, message)
            .with_details(details)
            .retryable_if(is_transient && code != "agent_unavailable")
            .fatal_if_invalid()
    }
}

/// The event stream of a task. The stream reconnects whenever its connection closes, so it never
/// ends by itself. The caller must stop reading after the task's final event.
pub struct EventStream {
    api: Arc<Api>,
    path: String,
    after: String,
    open: Option<Events>,
    tries: RetryState,
}

impl EventStream {
    pub fn new(api: Arc<Api>, task: &str, after_seq: u64) -> Self {
        let path = task_path(task, "/stream?parts=true");
        Self {
            api,
            path,
            after: after_seq.to_string(),
            open: None,
            tries: RetryState::default(),
        }
    }

    pub async fn next(&mut self) -> Result<Event> {
        self.tries.reset();
        loop {
            match self.try_next().await {
                Err(error) => self.api.recover(error, &mut self.tries).await?,
                event => return event,
            }
        }
    }

    async fn try_next(&mut self) -> Result<Event> {
        // The connection is taken out of `self`, so that the next call reconnects if this future is
        // dropped in the middle of an event.
        let mut events = match self.open.take() {
            Some(events) => events,
            None => self.connect().await?,
        };
        let event = events
            .next()
            .await
            .filter(|event| event.name != "stream.interrupted");
        let event = event.ok_or_else(|| self.api.unreachable("the stream was interrupted"))?;

        if let Some(id) = &event.id {
            self.after.clone_from(id);
        }
        self.open = Some(events);
        Ok(event)
    }

    async fn connect(&mut self) -> Result<Events> {
        let api = &self.api;
        let http = self.tries.client(api).await?;
        let request = http.request(
            Method::GET,
            &self.path,
            &Events::headers(&self.after),
            Bytes::new(),
        )?;
        let response = api.send(request).await?;
        if !Events::are_in(&response) {
            api.read(response).await?;
            return Err(api.unreachable("the response is not an event stream"));
        }

        api.has_responded.store(true, Ordering::Relaxed);
        Ok(Events::new(response.into_body()))
    }
}
