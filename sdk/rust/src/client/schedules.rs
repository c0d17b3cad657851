//! Declares, lists and deletes schedules, for a client and for a handler.

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::api::{Api, escaped};
use super::{Client, Submission, items, random_key, text};
use crate::error::Result;
use crate::worker::waits::milliseconds;

/// Sends a schedule's request, for an end user if one is named.
pub(crate) type Declare = Box<dyn FnOnce(Option<String>, Value) -> BoxFuture<'static, Result<Value>> + Send>;

/// Creates or replaces a schedule when it is awaited, and gives it with its `next_times`.
///
/// It needs one of [`Self::cron`], [`Self::every`], [`Self::at`] and [`Self::after`].
#[must_use = "nothing is scheduled until this is awaited"]
pub struct Scheduling {
    task: Submission,
    /// Without a `conversation`, it is that of a handler's task.
    request: Value,
    user: Option<String>,
    declare: Declare,
}

impl Scheduling {
    pub(crate) fn new(task: Submission, declare: Declare) -> Self {
        Self { task, request: json!({}), user: None, declare }
    }

    pub(crate) fn typed(self) -> Self {
        Self { task: self.task.typed(), ..self }
    }

    fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.request[name] = value.into();
        self
    }

    /// Five fields, or six with the second first, or a name such as `@daily`.
    pub fn cron(self, expression: &str) -> Self {
        self.with("cron", expression)
    }

    /// An interval of a second or more.
    pub fn every(self, interval: Duration) -> Self {
        self.with("every_ms", milliseconds(interval))
    }

    /// One time, such as `2027-01-31T08:00:00Z`. With a time zone it needs no offset.
    pub fn at(self, time: &str) -> Self {
        self.with("at", time)
    }

    /// One time, so long from now. Each further declaration moves it.
    pub fn after(self, delay: Duration) -> Self {
        self.with("after_ms", milliseconds(delay))
    }

    /// With [`Self::after`]: declaring the schedule again postpones its run until at most this long after the first declaration.
    pub fn latest(self, limit: Duration) -> Self {
        self.with("latest_ms", milliseconds(limit))
    }

    /// For [`Self::cron`] and [`Self::at`], such as `Europe/Berlin`. Default: UTC.
    pub fn time_zone(self, name: &str) -> Self {
        self.with("time_zone", name)
    }

    /// `skip`, `queue` or `interrupt`, if the last run's task is still open.
    pub fn if_busy(self, action: &str) -> Self {
        self.with("if_busy", action)
    }

    /// How late a run may begin, as after an outage.
    pub fn late(self, limit: Duration) -> Self {
        self.with("late_ms", milliseconds(limit))
    }

    /// Delays each run by a part of this time that is fixed for the name.
    pub fn spread(self, span: Duration) -> Self {
        self.with("spread_ms", milliseconds(span))
    }

    /// Makes each run a turn of this conversation, with the input as its instruction.
    pub fn conversation(self, name: &str) -> Self {
        self.with("conversation", name)
    }

    /// In a handler: makes each run a plain task, and no turn of the task's conversation.
    pub fn without_conversation(self) -> Self {
        self.with("conversation", Value::Null)
    }

    /// For a client: the end user whose schedule it is.
    pub fn user(self, user: &str) -> Self {
        Self { user: Some(user.to_owned()), ..self }
    }

    /// Adds a tag to each run's task.
    pub fn tag(self, name: &str, value: &str) -> Self {
        Self { task: self.task.tag(name, value), ..self }
    }

    /// Sets any field of each run's task, such as `options` or `deadline_ms`.
    pub fn field(self, name: &str, value: impl Into<Value>) -> Self {
        Self { task: self.task.field(name, value), ..self }
    }
}

impl IntoFuture for Scheduling {
    type Output = Result<Value>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { task, mut request, user, declare } = self;
        Box::pin(async move {
            let may_be_turn = request.get("conversation") != Some(&Value::Null);
            request["task"] = task.into_scheduled(may_be_turn)?;
            declare(user, request).await.inspect(log_warnings)
        })
    }
}

/// Logs where the server says that a declared schedule or rule may not do what was meant.
pub(super) fn log_warnings(declared: &Value) {
    for warning in items(&declared["warnings"]) {
        log::warn!("{}: {}", text(&declared["name"]), text(warning));
    }
}

fn query_of(user: Option<&str>) -> String {
    user.map(|user| format!("?external_client={}", escaped(user))).unwrap_or_default()
}

fn path_of(name: &str, rest: &str, user: Option<&str>) -> String {
    format!("/api/v1/schedules/{}{rest}{}", escaped(name), query_of(user))
}

pub(crate) async fn list(api: &Api, path: &str) -> Result<Vec<Value>> {
    let mut schedules = api.list(path).await?;
    schedules.sort_by(|a, b| text(&a["name"]).cmp(text(&b["name"])));
    Ok(schedules)
}

pub(crate) async fn delete(api: &Api, path: &str) -> Result<bool> {
    match api.request(Method::DELETE, path, &Value::Null).await {
        Err(error) if error.code() == Some("not_found") => Ok(false),
        deleted => deleted.map(|_| true),
    }
}

impl Client {
    /// A schedule for a capability or an agent's id. The same timing keeps its next time.
    pub fn schedule(&self, name: &str, target: &str, input: impl Serialize) -> Scheduling {
        let (api, name) = (self.api.clone(), name.to_owned());
        let declare: Declare = Box::new(move |user: Option<String>, request: Value| {
            let path = path_of(&name, "", user.as_deref());
            Box::pin(async move { api.request(Method::PUT, &path, &request).await })
        });
        Scheduling::new(self.submit(target, input), declare).without_conversation()
    }

    /// An end user's schedules, or else the client's own, by name. Each has its `next_times` and last `runs`.
    pub async fn schedules(&self, user: Option<&str>) -> Result<Vec<Value>> {
        list(&self.api, &format!("/api/v1/schedules{}", query_of(user))).await
    }

    /// One schedule of an end user, or else of the client.
    pub async fn get_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        self.api.get(&path_of(name, "", user)).await
    }

    /// Pauses a schedule. It stays paused when it is declared again.
    pub async fn pause_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        self.api.request(Method::PATCH, &path_of(name, "", user), &json!({ "paused": true })).await
    }

    /// Ends a schedule's pause.
    pub async fn resume_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        self.api.request(Method::PATCH, &path_of(name, "", user), &json!({ "paused": false })).await
    }

    /// Runs a schedule now, even a paused one. Returns the run: its `outcome`, and its `task_id` or a `reason`.
    pub async fn run_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        let body = json!({ "idempotency_key": random_key() });
        self.api.post(&path_of(name, "/run", user), &body).await
    }

    /// Deletes a schedule, and returns whether there was one. The tasks that it has started go on.
    pub async fn delete_schedule(&self, name: &str, user: Option<&str>) -> Result<bool> {
        delete(&self.api, &path_of(name, "", user)).await
    }
}
