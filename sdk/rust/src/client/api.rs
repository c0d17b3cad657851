//! REST requests and event streams, repeated while the server is away.

mod bodies;

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

pub use self::bodies::FileStream;
use super::text;
use crate::error::{Error, Result};
use crate::http_client::HttpClient;
use crate::key::KeyFn;
use crate::settings;
use crate::sse::{Event, Events};

/// A server that has never answered is more likely a wrong address than an outage.
const FIRST_CONTACT: Duration = Duration::from_secs(5);
const OUTAGE: Duration = Duration::from_secs(300);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(40);
const CONCURRENT_REQUESTS: usize = 32;

pub fn escaped(name: &str) -> impl Display {
    utf8_percent_encode(name, NON_ALPHANUMERIC)
}

pub fn task_path(id: &str, rest: &str) -> String {
    format!("/api/v1/tasks/{}{rest}", escaped(id))
}

fn items_of<'a, T: DeserializeOwned>(pages: impl Iterator<Item = &'a Bytes>) -> Result<Vec<T>> {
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

/// Consecutive failures.
#[derive(Default)]
pub struct Backoff {
    failures: u32,
    since: Option<Instant>,
}

impl Backoff {
    /// Stays well below the ten seconds for which a disconnected worker keeps its claims.
    pub async fn pause(&mut self, error: &Error) {
        let ms = 125 << self.failures.min(4);
        let demanded = error.details()["retry_after_ms"].as_u64().unwrap_or(0);
        self.failures = self.failures.saturating_add(1);
        tokio::time::sleep(Duration::from_millis(
            demanded + rand::random_range(ms / 2..=ms),
        ))
        .await;
    }

    /// Like [`Self::pause`], but returns the error if it is final or has lasted too long.
    pub async fn pause_or_fail(&mut self, error: Error, has_answered: bool) -> Result {
        let patience = if has_answered { OUTAGE } else { FIRST_CONTACT };
        if !error.is_retryable() || self.since.get_or_insert_with(Instant::now).elapsed() > patience
        {
            return Err(error);
        }
        self.pause(&error).await;
        Ok(())
    }
}

/// What one request or stream keeps between its tries.
#[derive(Default)]
struct Tries {
    backoff: Backoff,
    /// Its key is kept until Muster refuses it, since a key's function may fail during an outage
    /// too.
    client: Option<HttpClient>,
    has_renewed: bool,
}

impl Tries {
    async fn client(&mut self, api: &Api) -> Result<&HttpClient> {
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
    /// Follows the server's reason for refusing the key.
    key_advice: String,
    has_answered: AtomicBool,
    concurrency: Semaphore,
}

impl Api {
    pub fn new(url: &str, key: &str, key_name: &str) -> Result<Arc<Self>> {
        let url = settings::base_url(settings::bare(url));
        let key = settings::bare(key);
        if !settings::is_key(key) {
            return Err(settings::no_key(key_name));
        }

        let is_token = key.contains('.');
        let key_advice = if is_token {
            String::new()
        } else {
            format!(": set {key_name} to the key of an agent on that server")
        };
        Self::of(HttpClient::checked(&url, key), url, key_advice)
    }

    pub fn with_key_fn(url: &str, key_fn: KeyFn) -> Result<Arc<Self>> {
        let url = settings::base_url(settings::bare(url));
        Self::of(HttpClient::with_key_fn(&url, key_fn), url, String::new())
    }

    fn of(http: Result<HttpClient>, url: String, key_advice: String) -> Result<Arc<Self>> {
        let invalid = |error| {
            Error::coded(
                "invalid_url",
                format!("MUSTER_URL cannot be used: {error}."),
            )
        };
        let mut http = http.map_err(invalid)?;
        http.connector = http.connector.connecting_within(FIRST_CONTACT);
        Ok(Arc::new(Self {
            http,
            url,
            key_advice,
            has_answered: AtomicBool::new(false),
            concurrency: Semaphore::new(CONCURRENT_REQUESTS),
        }))
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.request(Method::GET, path, &Value::Null).await
    }

    pub async fn post(&self, path: &str, body: &Value) -> Result<Value> {
        self.request(Method::POST, path, body).await
    }

    pub async fn request(&self, method: Method, path: &str, body: &Value) -> Result<Value> {
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let (mut envelope, _) = self.exchange(method, path, body.into()).await?;
        Ok(envelope
            .get_mut("data")
            .map(Value::take)
            .unwrap_or(envelope))
    }

    /// All pages of a history, oldest turn first.
    pub async fn turns<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        items_of(self.pages(path, usize::MAX).await?.iter().rev())
    }

    /// All pages of any other list.
    pub async fn list(&self, path: &str) -> Result<Vec<Value>> {
        self.list_up_to(path, usize::MAX).await
    }

    pub async fn list_up_to(&self, path: &str, count: usize) -> Result<Vec<Value>> {
        let mut items = items_of(self.pages(path, count).await?.iter())?;
        items.truncate(count);
        Ok(items)
    }

    /// A list's pages as they were sent, following its cursors.
    fn pages<'a>(&'a self, path: &'a str, mut enough: usize) -> BoxFuture<'a, Result<Vec<Bytes>>> {
        Box::pin(async move {
            let separator = if path.contains('?') { '&' } else { '?' };
            let mut pages = Vec::new();
            let mut next = Some(path.to_owned());
            while let Some(page) = next {
                let (envelope, sent) = self.exchange(Method::GET, &page, Bytes::new()).await?;
                pages.push(sent);
                let cursor = envelope["meta"]["pagination"]["cursor"].as_str();
                enough = enough.saturating_sub(envelope["data"].as_array().map_or(0, Vec::len));
                let cursor = cursor.filter(|_| enough > 0);
                next = cursor.map(|cursor| format!("{path}{separator}cursor={}", escaped(cursor)));
            }

            Ok(pages)
        })
    }

    pub async fn turn(&self, task: &str) -> Result<Value> {
        let mut turns = self.get(&task_path(task, "/history?limit=1")).await?;
        Ok(turns.get_mut(0).map(Value::take).unwrap_or_default())
    }

    pub fn unreachable(&self, why: impl Display) -> Error {
        let url = &self.url;
        let route = self.http.route();
        let first = if route.is_empty() {
            "start it with `muster dev`"
        } else {
            "add Muster's host name to NO_PROXY"
        };
        let message =
            format!("Cannot reach Muster at {url}{route} ({why}): {first}, or correct MUSTER_URL.");
        Error::coded("unreachable", message).retryable_if(true)
    }

    /// Returns the response's envelope, parsed and as it was sent.
    pub fn exchange<'a>(
        &'a self,
        method: Method,
        path: &'a str,
        body: Bytes,
    ) -> BoxFuture<'a, Result<(Value, Bytes)>> {
        Box::pin(async move {
            let mut tries = Tries::default();
            loop {
                let request =
                    tries
                        .client(self)
                        .await?
                        .request(method.clone(), path, &[], body.clone())?;
                match self.exchange_once(request).await {
                    Err(error) => self.recover(error, &mut tries).await?,
                    envelope => return envelope,
                }
            }
        })
    }

    /// Prepares the next try, or returns the error.
    async fn recover(&self, error: Error, tries: &mut Tries) -> Result {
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
            .pause_or_fail(error, self.has_answered.load(Ordering::Relaxed))
            .await
    }

    async fn exchange_once(&self, request: Request<Bytes>) -> Result<(Value, Bytes)> {
        let _permit = self.concurrency.acquire().await;
        let response = self.send(request).await?;
        self.read(response).await
    }

    async fn send(&self, request: Request<Bytes>) -> Result<Response<Incoming>> {
        let sent = timeout(RESPONSE_TIMEOUT, self.http.connector.send(request)).await;
        sent.map_err(|_| self.unreachable("timed out"))?
            .map_err(|error| self.unreachable(error))
    }

    async fn read(&self, response: Response<Incoming>) -> Result<(Value, Bytes)> {
        let status = response.status().as_u16();
        let body = timeout(RESPONSE_TIMEOUT, response.into_body().collect()).await;
        let body = body
            .ok()
            .and_then(Result::ok)
            .ok_or_else(|| self.unreachable("the response was interrupted"))?
            .to_bytes();
        let envelope: Value = serde_json::from_slice(&body).unwrap_or_default();
        let is_of_muster = ["data", "token", "delivered"]
            .iter()
            .any(|field| envelope.get(field).is_some());
        self.has_answered.fetch_or(is_of_muster, Ordering::Relaxed);
        if status < 300 && is_of_muster {
            Ok((envelope, body))
        } else {
            Err(self.refusal(status, &envelope))
        }
    }

    fn refusal(&self, status: u16, envelope: &Value) -> Error {
        let Self {
            url, key_advice, ..
        } = self;
        let first = envelope["errors"].get(0).unwrap_or(envelope);
        let code = first["details"]["reason"]
            .as_str()
            .or(first["error"].as_str())
            .unwrap_or("unreachable");
        let message = match code {
            "unreachable" => self.unreachable(format!("HTTP {status}")).to_string(),
            "unauthenticated" => {
                format!(
                    "{url} rejected this key ({}){key_advice}.",
                    text(&first["message"])
                )
            }
            "route_not_found" | "method_not_allowed" => {
                format!(
                    "{url} does not have this API route: correct MUSTER_URL, or upgrade the server."
                )
            }
            _ => text(&first["message"]).to_owned(),
        };

        let may_pass = matches!(status, 408 | 429 | 500..) || code == "idempotency_pending";
        let mut details = first["details"].clone();
        if details.is_object() && first["field"].is_string() {
            details["field"] = first["field"].clone();
        }

        Error::coded(code, message)
            .with_details(details)
            .retryable_if(may_pass && code != "agent_unavailable")
    }
}

/// A task's events. It resumes after every interruption, so its reader decides when it has ended.
pub struct EventStream {
    api: Arc<Api>,
    path: String,
    after: String,
    open: Option<Events>,
    tries: Tries,
}

impl EventStream {
    pub fn new(api: Arc<Api>, task: &str, after_seq: u64) -> Self {
        let path = task_path(task, "/stream?parts=true");
        Self {
            api,
            path,
            after: after_seq.to_string(),
            open: None,
            tries: Tries::default(),
        }
    }

    pub async fn next(&mut self) -> Result<Event> {
        self.tries.backoff = Backoff::default();
        self.tries.has_renewed = false;
        loop {
            match self.try_next().await {
                Err(error) => self.api.recover(error, &mut self.tries).await?,
                event => return event,
            }
        }
    }

    async fn try_next(&mut self) -> Result<Event> {
        // Taken, so that a reader which is cancelled in the middle of an event connects anew.
        let mut events = match self.open.take() {
            Some(events) => events,
            None => self.connect().await?,
        };
        let event = events
            .next()
            .await
            .filter(|event| event.name != "stream.interrupted");
        let event = event.ok_or_else(|| self.api.unreachable("the stream was interrupted"))?;
        event.id.iter().for_each(|id| self.after.clone_from(id));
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

        api.has_answered.store(true, Ordering::Relaxed);
        Ok(Events::new(response.into_body()))
    }
}
