//! The steps with which a handler leaves work for later: children that it does not await,
//! instructions and schedules.

use futures_util::future::BoxFuture;
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::call::warn_of_own_key;
use super::started::{ID_SUFFIX, ensure_child};
use super::steps::Step;
use super::task::Task;
use super::waits::digest;
use crate::client::api::{escaped, task_path};
use crate::client::schedules::{self, Declare};
use crate::client::targets::resolve_provider;
use crate::client::{Scheduling, Submission, Target};
use crate::error::{Error, Result};

const TITLE_CHARS_MAX: usize = 200;

/// The schedule that started a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledBy<'a> {
    /// The name of the schedule.
    pub name: &'a str,
    /// The time at which this run was scheduled to start, in RFC 3339 format.
    pub due_at: &'a str,
}

/// A builder for a background child task. Await it to create the task and get its id.
#[must_use = "no child is created until this is awaited"]
pub struct Start {
    task: Task,
    target: String,
    id: Option<String>,
    submission: Submission,
}

/// A builder for a turn with a hidden instruction. Await it to add the turn.
#[must_use = "nothing is posted until this is awaited"]
pub struct Post {
    task: Task,
    conversation: Option<String>,
    submission: Submission,
}

fn once<'a>(
    task: &'a Task,
    step: Step,
    work: impl Future<Output = Result<Value>> + Send + 'a,
) -> BoxFuture<'a, Result<Value>> {
    let mut work = Some(work);
    Box::pin(async move { step.run(&task.0, || work.take()).await })
}

fn schedule_path(task: &Task, name: &str) -> String {
    task_path(task.id(), &format!("/schedules/{}", escaped(name)))
}

/// Whether Muster has refused a request because its task is in no conversation, which no further
/// try can change.
fn lacks_conversation(error: &Error) -> bool {
    error.code() == Some("invalid_payload") && error.details()["field"] == "conversation"
}

impl Task {
    /// True if the message of this turn is an instruction. An instruction comes from your code and
    /// is hidden from the end user.
    #[must_use]
    pub fn is_instruction(&self) -> bool {
        self.0.task["is_instruction"] == true
    }

    /// The schedule that started this task, if any.
    #[must_use]
    pub fn scheduled_by(&self) -> Option<ScheduledBy<'_>> {
        let by = &self.0.task["schedule"];
        Some(ScheduledBy {
            name: by["name"].as_str()?,
            due_at: by["due_at"].as_str()?,
        })
    }

    /// Starts a child task in the background, and returns its id without waiting for the result.
    /// The child keeps running after this task completes.
    pub fn start(&self, target: &str, input: impl Serialize) -> Start {
        self.start_to(target, input)
    }

    /// Like [`Self::start`], but also accepts a discovered agent or a deal.
    pub fn start_to(&self, target: impl Into<Target>, input: impl Serialize) -> Start {
        let target = target.into();
        let submission = Submission::new(self.0.api.clone(), input).to(&target);
        Start {
            task: self.clone(),
            target: target.key(),
            id: None,
            submission,
        }
    }

    /// Adds a turn to the conversation of this task or of its root task. The end user sees the
    /// answer, but not the instruction.
    pub fn post(&self, instruction: impl Serialize) -> Post {
        let submission = Submission::new(self.0.api.clone(), instruction).instruction();
        Post {
            task: self.clone(),
            conversation: None,
            submission,
        }
    }

    /// Sets the title of the conversation that this task or its root task belongs to.
    ///
    /// The call is recorded as a step. Surrounding whitespace is removed, and the title is
    /// truncated to 200 characters.
    pub async fn set_title(&self, title: &str) -> Result {
        let title: String = title.trim().chars().take(TITLE_CHARS_MAX).collect();
        let path = task_path(self.id(), "/conversation");
        let patch = json!({ "title": title });
        let setting = async {
            match self.0.api.request(Method::PATCH, &path, &patch).await {
                Err(error) if lacks_conversation(&error) => Err(Error::fatal(
                    "this task is not part of a conversation: pass `conversation` when you submit this \
                     task or its root task",
                )),
                patched => patched.map(|_| Value::Null),
            }
        };

        once(
            self,
            Step::new("set the title").exempt_from_budget(),
            setting,
        )
        .await
        .map(drop)
    }

    /// Builds a schedule for this task's end user. If this task is part of a conversation, each run
    /// adds a turn to that conversation.
    pub fn schedule(&self, name: &str, target: &str, input: impl Serialize) -> Scheduling {
        let task = self.clone();
        let name = name.to_owned();
        let declare: Declare = Box::new(move |user: Option<String>, request: Value| {
            Box::pin(async move {
                if user.is_some() {
                    return Err(Error::fatal(
                        "task.schedule() does not accept `user`, because the schedule always belongs to \
                         the task's end user",
                    ));
                }
                let path = schedule_path(&task, &name);
                let declaring = task.0.api.request(Method::PUT, &path, &request);
                once(&task, Step::new(&format!("schedule {name}")), declaring).await
            })
        });

        Scheduling::new(
            Submission::new(self.0.api.clone(), input).target(target),
            declare,
        )
    }

    /// Returns the schedules of this task's end user, sorted by name.
    pub async fn schedules(&self) -> Result<Vec<Value>> {
        let path = task_path(self.id(), "/schedules");
        let listing = async { schedules::list(&self.0.api, &path).await.map(Value::Array) };
        // With an id, parallel lists are only numbered.
        let listed = once(self, Step::new("list schedules").id("schedules"), listing).await?;
        Ok(serde_json::from_value(listed)?)
    }

    /// Deletes a schedule of this task's end user, and returns whether the schedule existed.
    pub async fn delete_schedule(&self, name: &str) -> Result<bool> {
        let path = schedule_path(self, name);
        let deleting = async { schedules::delete(&self.0.api, &path).await.map(Value::Bool) };
        let deleted = once(
            self,
            Step::new(&format!("delete schedule {name}")),
            deleting,
        )
        .await?;
        Ok(deleted == true)
    }
}

impl Start {
    /// Identifies this call in a replay. By default, a call is identified by its target and input.
    pub fn id(self, id: &str) -> Self {
        Self {
            id: Some(id.to_owned()),
            ..self
        }
    }

    /// Sets any field of the REST request, such as `deadline_ms`.
    pub fn field(self, name: &str, value: impl Into<Value>) -> Self {
        Self {
            submission: self.submission.field(name, value),
            ..self
        }
    }

    pub(crate) fn typed(self) -> Self {
        Self {
            submission: self.submission.typed(),
            ..self
        }
    }

    async fn run(self) -> Result<String> {
        let Self {
            task,
            target,
            id,
            submission,
        } = self;
        warn_of_own_key(&task.0, &submission);

        let input = submission.input.clone()?;
        let request = submission.unstreamed()?.into_request()?;
        let id = id.unwrap_or_else(|| digest(input));
        let step = Step::new(&format!("start {target}")).id(format!("{id}{ID_SUFFIX}"));
        let started = once(&task, step, create(&task, request)).await?;

        // In a retry, the step's result names the child of an earlier task.
        ensure_child(&task.0, &started["request"]).await
    }
}

async fn create(task: &Task, mut request: Value) -> Result<Value> {
    let key = task.idempotency_key().await?;
    request["key"] = key.into();
    resolve_provider(&task.0.api, &mut request).await?;
    let child = ensure_child(&task.0, &request).await?;
    Ok(json!({ "child": child, "request": request }))
}

impl IntoFuture for Start {
    type Output = Result<String>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Post {
    /// Sets the capability name or agent id that answers. The default is the target of the end
    /// user's last message.
    pub fn target(self, target: &str) -> Self {
        Self {
            submission: self.submission.target(target),
            ..self
        }
    }

    /// The name of a different conversation to post to. The conversation belongs to the task's end
    /// user.
    pub fn conversation(self, name: &str) -> Self {
        Self {
            conversation: Some(name.to_owned()),
            ..self
        }
    }

    /// Sets any field of the REST request, such as `options`.
    pub fn field(self, name: &str, value: impl Into<Value>) -> Self {
        Self {
            submission: self.submission.field(name, value),
            ..self
        }
    }

    pub(crate) fn typed(self) -> Self {
        Self {
            submission: self.submission.typed(),
            ..self
        }
    }

    async fn run(self) -> Result {
        let Self {
            task,
            conversation,
            submission,
        } = self;
        let query = conversation.map(|name| format!("?conversation={}", escaped(&name)));
        let path = task_path(task.id(), &format!("/turns{}", query.unwrap_or_default()));
        let has_own_key = submission.has_own_key();
        let sending = send(&task, &path, submission.into_request()?, has_own_key);
        once(
            &task,
            Step::new("post an instruction").exempt_from_budget(),
            sending,
        )
        .await
        .map(drop)
    }
}

async fn send(task: &Task, path: &str, mut turn: Value, has_own_key: bool) -> Result<Value> {
    if !has_own_key {
        let key = task.idempotency_key().await?;
        turn["key"] = key.into();
    }

    resolve_provider(&task.0.api, &mut turn).await?;
    match task.0.api.post(path, &turn).await {
        // An attempt that was lost before its record has posted this, in other words.
        Err(error) if error.code() == Some("idempotency_mismatch") && !has_own_key => {
            Ok(Value::Null)
        }
        Err(error) if lacks_conversation(&error) => Err(Error::fatal(
            "this task is not part of a conversation: pass `conversation` to specify where to post",
        )),
        posted => posted.map(|_| Value::Null),
    }
}

impl IntoFuture for Post {
    type Output = Result;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
