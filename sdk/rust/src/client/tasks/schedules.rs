//! Creates, lists and deletes schedules, which submit tasks at set times. Both the client and task
//! handlers use this module.

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Method;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::submission::Submission;
use crate::client::base::Client;
use crate::client::transport::api::{Api, percent_encoded, random_key};
use crate::error::Result;
use crate::json::{or_default, view};
use crate::time::milliseconds;

/// Sends the request that creates or replaces a schedule. The first argument is the end user who
/// owns the schedule, if any.
pub(crate) type DeclareSchedule =
    Box<dyn FnOnce(Option<String>, Value) -> BoxFuture<'static, Result<Value>> + Send>;

/// A builder for a schedule. Await it to create or replace the schedule. The result includes the
/// upcoming run times (`next_times`).
///
/// You must call one of [`Self::cron`], [`Self::every`], [`Self::at`] and [`Self::after`].
#[must_use = "nothing is scheduled until this is awaited"]
pub struct Scheduling {
    task: Submission,
    /// The request body. In a handler, a missing `conversation` means the conversation of the
    /// handler's task.
    request: Value,
    user: Option<String>,
    declare: DeclareSchedule,
}

impl Scheduling {
    pub(crate) fn new(task: Submission, declare: DeclareSchedule) -> Self {
        Self {
            task,
            request: json!({}),
            user: None,
            declare,
        }
    }

    pub(crate) fn typed(self) -> Self {
        Self {
            task: self.task.typed(),
            ..self
        }
    }

    fn with(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.request[name] = value.into();
        self
    }

    /// A cron expression with five fields, or a shortcut such as `@daily`. In an expression with
    /// six fields, the first field is the seconds.
    pub fn cron(self, expression: &str) -> Self {
        self.with("cron", expression)
    }

    /// The interval between runs. The minimum is one second.
    pub fn every(self, interval: Duration) -> Self {
        self.with("every_ms", milliseconds(interval))
    }

    /// Runs once at this time, such as `2027-01-31T08:00:00Z`. You can omit the UTC offset if you
    /// set a time zone.
    pub fn at(self, time: &str) -> Self {
        self.with("at", time)
    }

    /// Runs once after this delay. Declaring the schedule again restarts the delay.
    pub fn after(self, delay: Duration) -> Self {
        self.with("after_ms", milliseconds(delay))
    }

    /// Limits how long a run can be postponed. If a schedule uses [`Self::after`], its delay
    /// restarts each time you declare the schedule again. This option limits the total delay,
    /// measured from the first declaration.
    pub fn latest(self, limit: Duration) -> Self {
        self.with("latest_ms", milliseconds(limit))
    }

    /// Sets the time zone for [`Self::cron`] and [`Self::at`], such as `Europe/Berlin`. The default
    /// is UTC.
    pub fn time_zone(self, name: &str) -> Self {
        self.with("time_zone", name)
    }

    /// Specifies what happens when a run is due while the previous task is still unfinished:
    /// `skip`, `queue` or `interrupt`.
    pub fn if_busy(self, action: &str) -> Self {
        self.with("if_busy", action)
    }

    /// The maximum time by which a run can start late, for example after an outage.
    pub fn late(self, limit: Duration) -> Self {
        self.with("late_ms", milliseconds(limit))
    }

    /// Delays each run by up to this duration, so that many schedules do not start at once. The
    /// delay is derived from the schedule name, so it is the same for every run.
    pub fn spread(self, span: Duration) -> Self {
        self.with("spread_ms", milliseconds(span))
    }

    /// Each run adds a turn to this conversation, and the input becomes the turn's hidden
    /// instruction.
    pub fn conversation(self, name: &str) -> Self {
        self.with("conversation", name)
    }

    /// Creates standalone tasks instead of turns in the current task's conversation. This option
    /// applies only in a handler.
    pub fn without_conversation(self) -> Self {
        self.with("conversation", Value::Null)
    }

    /// Sets the end user who owns the schedule. Only a client can set this option.
    pub fn user(self, user: &str) -> Self {
        Self {
            user: Some(user.to_owned()),
            ..self
        }
    }

    /// Adds a tag to every task that the schedule creates.
    pub fn tag(self, name: &str, value: &str) -> Self {
        Self {
            task: self.task.tag(name, value),
            ..self
        }
    }

    /// Sets a field on every task that the schedule creates, such as `options` or `deadline_ms`.
    pub fn field(self, name: &str, value: impl Into<Value>) -> Self {
        Self {
            task: self.task.field(name, value),
            ..self
        }
    }
}

impl IntoFuture for Scheduling {
    type Output = Result<Value>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self {
            task,
            mut request,
            user,
            declare,
        } = self;

        Box::pin(async move {
            let may_be_turn = request.get("conversation") != Some(&Value::Null);
            request["task"] = task.into_scheduled(may_be_turn)?;
            declare(user, request).await.inspect(log_warnings)
        })
    }
}

/// The fields that the library reads from a schedule or a rule.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Declaration<'a> {
    #[serde(deserialize_with = "or_default")]
    name: &'a str,
    #[serde(deserialize_with = "or_default")]
    warnings: Vec<String>,
}

/// Logs the server's warnings. The server warns if a schedule or rule may not do what its author
/// intended.
pub(crate) fn log_warnings(response: &Value) {
    let Declaration { name, warnings } = view(response);
    for warning in warnings {
        log::warn!("{name}: {warning}");
    }
}

fn user_query(user: Option<&str>) -> String {
    user.map(|user| format!("?external_client={}", percent_encoded(user)))
        .unwrap_or_default()
}

fn schedule_path(name: &str, rest: &str, user: Option<&str>) -> String {
    format!(
        "/api/v1/schedules/{}{rest}{}",
        percent_encoded(name),
        user_query(user)
    )
}

pub(crate) async fn list(api: &Api, path: &str) -> Result<Vec<Value>> {
    let mut schedules = api.list(path).await?;
    schedules.sort_by_cached_key(|schedule| view::<Declaration<'_>>(schedule).name.to_owned());
    Ok(schedules)
}

pub(crate) async fn delete(api: &Api, path: &str) -> Result<bool> {
    match api.request(Method::DELETE, path, &Value::Null).await {
        Err(error) if error.code() == Some("not_found") => Ok(false),
        deleted => deleted.map(|_| true),
    }
}

impl Client {
    /// Builds a schedule for a capability name or an agent id. Replacing a schedule without
    /// changing its timing does not move the next run.
    pub fn schedule(&self, name: &str, target: &str, input: impl Serialize) -> Scheduling {
        let api = self.api.clone();
        let name = name.to_owned();
        let declare: DeclareSchedule = Box::new(move |user: Option<String>, request: Value| {
            let path = schedule_path(&name, "", user.as_deref());
            Box::pin(async move { api.request(Method::PUT, &path, &request).await })
        });
        let task = Submission::new(self.api.clone(), input).target(target);
        Scheduling::new(task, declare).without_conversation()
    }

    /// Returns the client's schedules, sorted by name. Pass `user` to list the schedules of that
    /// end user instead. Each schedule includes its `next_times` and its recent `runs`.
    pub async fn schedules(&self, user: Option<&str>) -> Result<Vec<Value>> {
        list(&self.api, &format!("/api/v1/schedules{}", user_query(user))).await
    }

    /// Returns the named schedule. Pass `user` if the schedule belongs to an end user.
    pub async fn get_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        self.api.get(&schedule_path(name, "", user)).await
    }

    /// Pauses a schedule. The schedule stays paused even if you declare it again.
    pub async fn pause_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        self.api
            .request(
                Method::PATCH,
                &schedule_path(name, "", user),
                &json!({ "paused": true }),
            )
            .await
    }

    /// Resumes a paused schedule.
    pub async fn resume_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        self.api
            .request(
                Method::PATCH,
                &schedule_path(name, "", user),
                &json!({ "paused": false }),
            )
            .await
    }

    /// Runs a schedule immediately, even if it is paused.
    ///
    /// The result contains the `outcome` of the run. It also contains the new `task_id`, or the
    /// `reason` why no task was created.
    pub async fn run_schedule(&self, name: &str, user: Option<&str>) -> Result<Value> {
        let body = json!({ "idempotency_key": random_key() });
        self.api
            .post(&schedule_path(name, "/run", user), &body)
            .await
    }

    /// Deletes a schedule, and returns whether it existed. Tasks that the schedule already started
    /// keep running.
    pub async fn delete_schedule(&self, name: &str, user: Option<&str>) -> Result<bool> {
        delete(&self.api, &schedule_path(name, "", user)).await
    }
}
