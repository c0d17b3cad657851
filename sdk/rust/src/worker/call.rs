//! Runs one child.

use std::marker::PhantomData;
use std::sync::{Arc, Once};

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::children::{Creation, has_ended};
use super::operation::{Listener, Operation};
use super::records::{Kind, Record, Status, checked_depth};
use super::scope::{Identity, Wait};
use super::streaming::relay;
use super::waits::digest;
use crate::client::api::task_path;
use crate::client::history::text_of;
use crate::client::targets::resolve_provider;
use crate::client::{Submission, Target, text};
use crate::error::{Error, Result};
use crate::task_type::decode_output;

/// A builder for a child task. Await it to get the child's result or error. If the child returns no
/// result, you get the text that the child wrote.
#[must_use = "no child is created until this is awaited"]
pub struct Call<Output = Value> {
    pub(super) attempt: Arc<Attempt>,
    pub(super) target: Target,
    pub(super) id: Option<String>,
    pub(super) submission: Submission,
    pub(super) output: PhantomData<fn() -> Output>,
}

impl<Output> Call<Output> {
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

    /// Chooses one of the agent's capabilities.
    pub fn capability(self, capability: &str) -> Self {
        Self {
            target: self.target.capability(capability),
            ..self
        }
        .field("capability", capability)
    }

    /// Reserves this amount in escrow, and pays it when the child completes.
    pub fn price(self, amount: &str) -> Self {
        self.field("price", amount)
    }

    /// Reserves this amount in escrow for the child's [charges](super::Task::charge). The unused
    /// part is refunded when the child ends.
    pub fn up_to(self, amount: &str) -> Self {
        self.field("up_to", amount)
    }

    /// Copies the child task's output to this task's stream as the child writes it. This task
    /// occupies its worker slot while the child runs.
    pub fn stream(self) -> Self {
        self.field("stream", true)
    }

    fn with_output<Other>(self) -> Call<Other> {
        let Self {
            attempt,
            target,
            id,
            submission,
            ..
        } = self;

        Call {
            attempt,
            target,
            id,
            submission,
            output: PhantomData,
        }
    }
}

impl Call {
    pub(crate) fn typed<Output>(self) -> Call<Output> {
        Self {
            submission: self.submission.typed(),
            ..self
        }
        .with_output()
    }

    async fn run(self) -> Result<Value> {
        let Self {
            attempt,
            target,
            id,
            submission,
            ..
        } = self;
        let input = submission.input.clone()?;
        let asked = digest(json!([target.key(), input]));
        let name = id
            .clone()
            .unwrap_or_else(|| format!("{}:{}", target.key(), digest(input)));
        let identity = Identity::new(
            Kind::Call,
            format!("call:{name}"),
            &id.unwrap_or(target.name),
            Some(asked.clone()),
        );

        let operation = Operation::begin(&attempt, identity).await?;
        operation
            .read(|record| check_input(record, &asked, &name))
            .transpose()
            .map_err(|error| attempt.fail_with(error))?;
        if operation.earlier.is_some_and(is_over) {
            operation.replay_output().await?;
        } else {
            run_child(&operation, submission).await?;
        }

        let outcome = operation.read(outcome_of).unwrap_or(Ok(Value::Null));
        if let Err(error) = &outcome {
            attempt
                .state
                .lock()
                .replay
                .note_failure(&operation.key, error);
        }

        operation.end(outcome).await
    }
}

impl<Output: DeserializeOwned + 'static> IntoFuture for Call<Output> {
    type Output = Result<Output>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let running: BoxFuture<'static, _> = Box::pin(self.with_output().run());
        Box::pin(async move { decode_output(running.await?) })
    }
}

async fn run_child(operation: &Operation, submission: Submission) -> Result {
    let Operation {
        attempt,
        key,
        earlier,
    } = operation;
    let listener = Listener::new(attempt, key);
    let wait = || Wait::Children(key.clone());
    let is_streamed = submission.is_streamed();
    let id = match operation.read(|record| record.child.clone()).flatten() {
        Some(id) if *earlier == Some(Status::Waiting) => id,
        _ => {
            warn_of_own_key(attempt, &submission);
            let mut task = child_request(submission)?;
            resolve_provider(&attempt.api, &mut task).await?;
            attempt.change(|state| {
                let request = request_of(task, key, state.replay.records.get(key));
                state.children.queue.push_back(Creation {
                    request,
                    listener: key.clone(),
                    index: 0,
                });
            });

            let child = operation
                .wait(wait(), listener.until(|inbox| inbox.created.pop()))
                .await?
                .1?;
            let id = text(&child["id"]).to_owned();
            operation
                .commit_wait(Some(task_part(&child)), |record| {
                    record.child = Some(id.clone())
                })
                .await?;
            id
        }
    };

    // A checkpoint has not kept the end of a child, but has kept its order.
    if let Some((known, order)) = operation
        .read(|record| record.state.text.clone().zip(Some(record.order)))
        .flatten()
    {
        let end = End::of(
            attempt,
            attempt.api.get(&task_path(&id, "")).await?,
            Some(known),
        )
        .await?;

        let replay = &mut attempt.state.lock().replay;
        let record = replay.record(key, Status::Completed);
        end.fill(record);
        record.order = order;
        record.ended_ms = Some(record.started_ms);
        return Ok(());
    }

    // A call from a checkpoint has no digest, and no claim brings its child's end.
    if operation.read(|record| record.digest.is_none()) == Some(true) {
        let child = attempt.api.get(&task_path(&id, "")).await?;
        if has_ended(&child) {
            attempt.change(|state| state.child_ended(&child));
        }
    }

    attempt
        .state
        .lock()
        .outcomes
        .listen(format!("child:{id}"), key);
    if is_streamed {
        if *earlier == Some(Status::Waiting) {
            // A retry writes the record's output, in which the child's part must precede those that
            // name it as their parent.
            let mut part = task_part(&attempt.api.get(&task_path(&id, "")).await?);
            part["status"] = "pending".into();
            attempt
                .state
                .lock()
                .replay
                .scope_mut(key)
                .final_parts
                .push(part.into());
        }

        Box::pin(relay(operation, &listener, &id)).await?;
    }

    let child = operation
        .wait(wait(), listener.until(|inbox| inbox.ended.pop_front()))
        .await?;
    operation.order_outcome(&format!("child:{id}")).await?;
    let end = End::of(attempt, child, None).await?;
    operation
        .commit_end(Some(end.part.clone()), |record| end.fill(record))
        .await
}

/// How a child has ended: with its result, or with its error as the API shows it.
pub(super) struct End {
    pub part: Value,
    pub outcome: Result<Value, Value>,
}

impl End {
    pub async fn of(
        attempt: &Attempt,
        mut child: Value,
        known_text: Option<String>,
    ) -> Result<Self> {
        let part = task_part(&child);
        let id = text(&child["id"]).to_owned();
        if child["status"] != "completed" {
            return Ok(Self {
                part,
                outcome: Err(child["error"].take()),
            });
        }

        if child["output_omitted"] == true {
            child = attempt.api.get(&task_path(&id, "")).await?;
        }

        let written = match known_text {
            None if child["output"].is_null() => text_of(&attempt.api.turn(&id).await?["parts"]),
            known => known.unwrap_or_default(),
        };
        Ok(Self {
            part,
            outcome: Ok(if written.is_empty() {
                child["output"].take()
            } else {
                written.into()
            }),
        })
    }

    pub fn fill(self, record: &mut Record) {
        record.error = Value::Null;
        match self.outcome {
            Ok(result) => record.complete(result),
            Err(error) => (record.status, record.error) = (Status::Caught, error),
        }
    }
}

pub(super) fn outcome_of(record: &Record) -> Result<Value> {
    // Fatal, since another try would find the same child.
    if record.status == Status::Completed {
        Ok(record.value()?)
    } else {
        Err(Error::of_task(&record.error).into_fatal())
    }
}

/// A child's failure is final even if it has ended a try.
pub(super) fn is_over(status: Status) -> bool {
    status.is_finished() || status == Status::Failed
}

pub(super) fn check_input(record: &Record, asked: &str, name: &str) -> Result {
    if record.digest.as_ref().is_some_and(|digest| digest != asked) {
        return Err(Error::diverged(format!(
            "the call '{name}' differs from the call that an earlier attempt made with the same id. A replay \
             must use the same target and input. Compute changing values, such as timestamps, in a step"
        )));
    }
    Ok(())
}

pub(super) fn child_request(submission: Submission) -> Result<Value> {
    checked_depth("a child's input and options", submission.into_request()?)
}

/// A replay finds a child by the key that the library generates, which therefore replaces the
/// caller's key.
pub(super) fn warn_of_own_key(attempt: &Attempt, submission: &Submission) {
    static WARNING: Once = Once::new();
    if submission.has_own_key() {
        WARNING.call_once(|| {
            (attempt.log)(
                "The `key` option has no effect on a child task, so it does not prevent duplicates.",
            )
        });
    }
}

/// The key makes a lost answer harmless. A call that was withdrawn needs another.
pub(super) fn request_of(mut task: Value, key: &str, record: Option<&Record>) -> Value {
    let with = |status| record.filter(|record| record.status == status);
    let suffix = with(Status::Withdrawn)
        .map(|record| format!("-{}", record.tries))
        .unwrap_or_default();
    task["key"] = (digest(json!(key)) + &suffix).into();
    let continued = with(Status::Pending)
        .or_else(|| with(Status::Withdrawn).filter(|record| record.attempt > 0));
    json!({ "task": task, "record": continued.map(|record| record.number) })
}

pub(super) fn task_part(child: &Value) -> Value {
    let id = &child["id"];
    json!({ "type": "task", "id": id, "task_id": id, "name": child["capability"], "status": child["status"] })
}
