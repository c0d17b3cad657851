//! Registers and withdraws cleanups. A *cleanup* is a separate task that the server submits when
//! the handler's own task ends, for example to release a resource.

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::{Value, json};

use super::handle::Task;
use super::request_step::request_step;
use crate::client::transport::api::task_path;
use crate::client::transport::responses::parse_id;
use crate::error::{Error, Result};
use crate::typed_values::as_task_input;
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::children::options::ChildIdentity;
use crate::worker::operations::steps::Step;
use crate::worker::replay::digests::digest;
use crate::worker::replay::records::{ROOT, checked_depth};

/// A builder for a cleanup task. Await it to register the cleanup. See [`Task::defer`].
#[must_use = "nothing is deferred until this is awaited"]
pub struct Defer {
    task: Task,
    capability: String,
    input: Result<Value>,
    when: &'static str,
    is_typed: bool,
}

/// A registered cleanup task. Dropping this value does not withdraw the cleanup.
#[derive(Clone)]
pub struct Cleanup {
    task: Task,
    capability: String,
    id: String,
}

/// The outcome of a task that registered cleanups with `defer`. Each cleanup task receives this
/// outcome of the original task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome<'a> {
    /// The id of the original task.
    pub task_id: &'a str,
    /// `completed`, `failed` or `cancelled`.
    pub status: &'a str,
    /// The result of the original task. It is null if there is no result, or if the task was
    /// deleted or erased.
    pub output: &'a Value,
    /// The error of the original task, with `type` and `message`. It is null if there is no error,
    /// or if the task was deleted or erased.
    pub error: &'a Value,
}

/// The step that an undo task reverses. See [`Step::undo`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Undoing<'a> {
    /// The name of the step.
    pub step: &'a str,
    /// The [idempotency key](Task::idempotency_key) of the step.
    pub key: &'a str,
    /// Whether the step is known to have finished. If it is false, the step may or may not have had
    /// its effect, so the undo must cope with finding nothing.
    pub finished: bool,
    /// The result of the step, or `None` if the step did not finish. The result is null if the
    /// original task was deleted or erased.
    pub result: Option<&'a Value>,
}

impl Task {
    /// Registers a cleanup task, which Muster submits when this task ends.
    ///
    /// The cleanup runs even if this task is cancelled while it is parked, that is, while it waits
    /// without a worker. Multiple cleanups run one at a time, in reverse order of registration. The
    /// registration is a step, so a replay does not repeat it.
    ///
    /// ```no_run
    /// # async fn handler(task: muster_agents::worker::Task) -> muster_agents::Result {
    /// let sandbox: u32 = task.step("create", async || Ok(17)).await?;
    /// task.defer("release-sandbox", muster_agents::json!({ "sandbox": sandbox })).await?;
    /// # Ok(()) }
    /// ```
    pub fn defer(&self, capability: &str, input: impl Serialize) -> Defer {
        let input = serde_json::to_value(input)
            .map_err(|error| {
                Error::fatal(format!(
                    "a cleanup's input must be JSON-serializable: {error}"
                ))
            })
            .and_then(|input| checked_depth("a cleanup's input", input));

        Defer {
            task: self.clone(),
            capability: capability.to_owned(),
            input,
            when: "always",
            is_typed: false,
        }
    }

    /// In a cleanup handler, returns the outcome of the task that called `defer`.
    #[must_use]
    pub fn outcome(&self) -> Option<Outcome<'_>> {
        let outcome = &self.0.task.outcome;
        Some(Outcome {
            task_id: outcome.task_id.as_deref()?,
            status: &outcome.status,
            output: &outcome.output,
            error: &outcome.error,
        })
    }

    /// In the handler of an [undo](Step::undo), returns the step to undo.
    #[must_use]
    pub fn undoing(&self) -> Option<Undoing<'_>> {
        let step = self.0.task.outcome.undoing.as_ref()?;
        Some(Undoing {
            step: &step.name,
            key: &step.idempotency_key,
            finished: step.is_finished,
            result: step.result.as_ref(),
        })
    }
}

impl Defer {
    /// Runs the cleanup only if the task fails or is cancelled, for example to undo a booking.
    pub fn if_unsuccessful(self) -> Self {
        Self {
            when: "unsuccessful",
            ..self
        }
    }

    pub(crate) fn typed(self) -> Self {
        Self {
            is_typed: true,
            ..self
        }
    }

    async fn run(self) -> Result<Cleanup> {
        let Self {
            task,
            capability,
            input,
            when,
            is_typed,
        } = self;
        let input = match input? {
            typed if is_typed => as_task_input(typed, false),
            Value::String(text) => json!({ "text": text }),
            other => other,
        };

        // Include the input in the step's id. If a step that creates a resource runs twice, it
        // creates two resources. The two inputs then differ, so each resource gets its own cleanup.
        let step_for = |cleanup: &ChildIdentity| {
            Step::new(&format!("defer {capability}"))
                .id(digest(json!([cleanup.input, when])))
                .with_child_target(Some(capability.clone()))
                .reverses_nothing()
        };
        let cleanup = ChildIdentity { id: None, input }
            .into_recorded(&task.0, |cleanup| step_for(cleanup).has_record(&task.0));
        let may_repeat = has_withdrawn(&task.0, &capability)?;
        let step = step_for(&cleanup).repeating_request(may_repeat);

        let request = json!({ "capability": capability, "input": cleanup.input, "when": when });
        let deferring = || async {
            // Taking the key stores the record. So even after a crash, a replay notices a changed input.
            if !may_repeat {
                task.idempotency_key().await?;
            }
            parse_id("a cleanup", send(&task.0, "/cleanups", &request).await?)
        };
        let id: String = request_step(&task, step, deferring).await?;
        Ok(Cleanup {
            task,
            capability,
            id,
        })
    }
}

impl IntoFuture for Defer {
    type Output = Result<Cleanup>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl Cleanup {
    /// Returns the id of this cleanup, as shown in the task's list of cleanups.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Prevents the cleanup from running. The call is recorded as a step, so a replay does not
    /// repeat it.
    pub async fn withdraw(&self) -> Result {
        let Self {
            task,
            capability,
            id,
        } = self;
        let request = json!({ "id": id });
        let withdrawing = || async {
            send(&task.0, "/cleanups/withdraw", &request)
                .await
                .map(drop)
        };

        let step = Step::new(&withdrawal_name(capability))
            .id(id)
            .repeating_request(has_withdrawn(&task.0, capability)?);
        request_step(task, step, withdrawing).await
    }
}

fn withdrawal_name(capability: &str) -> String {
    format!("withdraw {capability}")
}

/// Returns whether the caller's step has withdrawn such a cleanup, possibly in an earlier try.
///
/// A new try may create its resource again. It must then also register and withdraw the cleanup
/// again, although both requests have a record.
fn has_withdrawn(attempt: &Attempt, capability: &str) -> Result<bool> {
    let scope = attempt.scope()?;
    if scope == ROOT {
        return Ok(false);
    }

    let name = withdrawal_name(capability);
    let state = attempt.state.lock();
    let mut records = state.replay.records.inside(&scope);
    Ok(records.any(|record| record.name == name))
}

/// Sends a cleanup request, and adds the key of the current step to it. If the task is retried
/// later, the server uses this key to decide whether the request carries over to the retry.
async fn send(attempt: &Attempt, path: &str, fields: &Value) -> Result<Value> {
    let mut request = fields.clone();
    request["attempt"] = attempt.number().into();
    request["step"] = attempt.scope()?.into();

    let response = attempt
        .api
        .post(&task_path(attempt.id(), path), &request)
        .await;
    let response = attempt.stop_if_claim_lost(response)?;
    attempt.check_running()?;
    Ok(response)
}

/// Call this for a sticky handler. Its workers may share a disk, so the task gets no warning.
pub(crate) fn log_if_cleanup_has_moved(attempt: &Attempt) {
    if attempt.has_moved && attempt.task.outcome.task_id.is_some() {
        (attempt.log)(&format!(
            "task {}: This sticky cleanup has moved to another worker, so it cannot remove files from the \
             previous worker's disk.",
            attempt.id()
        ));
    }
}
