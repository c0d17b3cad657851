//! The task's methods that start work without waiting for it. They start background child tasks,
//! create schedules, and post instructions to a conversation.
//!
//! Each call is recorded as a step, so a replay does not start the work again.

use futures_util::future::BoxFuture;
use http::Method;
use serde::Serialize;
use serde_json::{Value, json};

use super::handle::Task;
use crate::client::tasks::schedules::{self, DeclareSchedule, Scheduling};
use crate::client::tasks::submission::Submission;
use crate::client::tasks::targets::{Target, resolve_provider};
use crate::client::transport::api::{percent_encoded, task_path};
use crate::error::{Error, Result};
use crate::json::into_record;
use crate::worker::operations::children::background::{StartResult, ensure_child};
use crate::worker::operations::children::options::{ChildIdentity, check_child_options};
use crate::worker::operations::steps::Step;
use crate::worker::replay::digests::digest;
use crate::worker::replay::records::START_ID_SUFFIX;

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
    target: Target,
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

/// Runs `work` as a step without retries of its own.
fn run_as_step<'a>(
    task: &'a Task,
    step: Step,
    work: impl Future<Output = Result<Value>> + Send + 'a,
) -> BoxFuture<'a, Result<Value>> {
    let mut work = Some(work);
    Box::pin(async move { step.run(&task.0, || work.take()).await })
}

fn schedule_path(task: &Task, name: &str) -> String {
    task_path(task.id(), &format!("/schedules/{}", percent_encoded(name)))
}

/// Returns whether Muster rejected a request because the task is not part of a conversation.
/// Retrying cannot fix that.
fn lacks_conversation(error: &Error) -> bool {
    error.code() == Some("invalid_payload") && error.known_details().field == Some("conversation")
}

impl Task {
    /// True if the message that this task answers is an instruction. An instruction comes from your
    /// code and is hidden from the end user.
    #[must_use]
    pub fn is_instruction(&self) -> bool {
        self.0.task.is_instruction
    }

    /// The schedule that started this task, if any.
    #[must_use]
    pub fn scheduled_by(&self) -> Option<ScheduledBy<'_>> {
        let run = &self.0.task.schedule;
        Some(ScheduledBy {
            name: run.name.as_deref()?,
            due_at: run.due_at.as_deref()?,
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
            target,
            id: None,
            submission,
        }
    }

    /// Adds a turn (a message and its answer) to the conversation of this task or of its root task.
    /// The end user sees the answer, but not the instruction.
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

        let step = Step::new("set the title")
            .reverses_nothing()
            .exempt_from_budget();
        run_as_step(self, step, setting).await.map(drop)
    }

    /// Builds a schedule for this task's end user. If this task is part of a conversation, each run
    /// adds a turn to that conversation.
    pub fn schedule(&self, name: &str, target: &str, input: impl Serialize) -> Scheduling {
        let task = self.clone();
        let name = name.to_owned();
        let declare: DeclareSchedule = Box::new(move |user: Option<String>, request: Value| {
            Box::pin(async move {
                if user.is_some() {
                    return Err(Error::fatal(
                        "task.schedule() does not accept `user`, because the schedule always belongs to \
                         the task's end user",
                    ));
                }
                let path = schedule_path(&task, &name);
                let declaring = task.0.api.request(Method::PUT, &path, &request);
                run_as_step(&task, Step::new(&format!("schedule {name}")), declaring).await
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
        // It does not matter which of several parallel calls gets which recorded list. So give the
        // step an id. Without one, a replay would fail if the calls started in a different order.
        let step = Step::new("list schedules")
            .id("schedules")
            .reverses_nothing();
        let listed = run_as_step(self, step, listing).await?;
        Ok(serde_json::from_value(listed)?)
    }

    /// Deletes a schedule of this task's end user, and returns whether the schedule existed. In a
    /// conversation, a name never selects another conversation's schedule. Pass its id instead.
    pub async fn delete_schedule(&self, name: &str) -> Result<bool> {
        let path = schedule_path(self, name);
        let deleting = async { schedules::delete(&self.0.api, &path).await.map(Value::Bool) };
        let deleted = run_as_step(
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

    /// Sets any field of the REST request, such as `deadline_ms`. The field `key` is rejected,
    /// because a replay never repeats a child.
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
            mut submission,
        } = self;
        let input = submission.input.clone()?;
        let has_record = |child: &ChildIdentity| start_step(&target, child).has_record(&task.0);
        let child = ChildIdentity { id, input }.into_recorded(&task.0, has_record);
        check_child_options(&task.0, "start", |field| submission.field_value(field))?;

        let step = start_step(&target, &child);
        submission.input = Ok(child.input);
        let request = submission.reject_streaming()?.into_request()?;
        let started = run_as_step(&task, step, create(&task, request)).await?;

        // The step's result contains a child id, but do not return that id. If this task is a
        // retry, the result was inherited, and the id is that of the failed task's child. Look up
        // this task's own child instead.
        let started: StartResult = into_record(started);
        ensure_child(&task.0, &started.request).await
    }
}

fn start_step(target: &Target, child: &ChildIdentity) -> Step {
    let id = match &child.id {
        Some(id) => id.clone(),
        None => digest(child.input.clone()),
    };
    Step::new(&format!("start {}", target.key()))
        .id(format!("{id}{START_ID_SUFFIX}"))
        .with_child_target(child.id.is_none().then(|| target.name.clone()))
}

async fn create(task: &Task, mut request: Value) -> Result<Value> {
    let key = task.idempotency_key().await?;
    request["key"] = key.into();
    resolve_provider(&task.0.api, &mut request).await?;
    let child = ensure_child(&task.0, &request).await?;
    Ok(json!(StartResult { child, request }))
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
        let query = conversation.map(|name| format!("?conversation={}", percent_encoded(&name)));
        let path = task_path(task.id(), &format!("/turns{}", query.unwrap_or_default()));
        let has_custom_key = submission.has_custom_key();
        let sending = send(&task, &path, submission.into_request()?, has_custom_key);
        let step = Step::new("post an instruction").exempt_from_budget();
        run_as_step(&task, step, sending).await.map(drop)
    }
}

async fn send(task: &Task, path: &str, mut turn: Value, has_custom_key: bool) -> Result<Value> {
    if !has_custom_key {
        let key = task.idempotency_key().await?;
        turn["key"] = key.into();
    }

    resolve_provider(&task.0.api, &mut turn).await?;
    match task.0.api.post(path, &turn).await {
        // An earlier attempt already posted the turn with this idempotency key, and crashed before
        // it recorded the step. The server reports a mismatch because the text has changed since.
        // The turn exists, so treat this as a success.
        Err(error) if error.code() == Some("idempotency_mismatch") && !has_custom_key => {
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
