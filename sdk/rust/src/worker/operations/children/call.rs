//! Runs one child task and waits for its result. A replay finds the same child through the call's
//! step record.
//!
//! If the child had already ended in an earlier attempt, the call returns the saved result without
//! waiting.

use std::marker::PhantomData;
use std::sync::{Arc, Once};

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::creation::fetch_child;
use super::relay::relay;
use crate::client::tasks::submission::Submission;
use crate::client::tasks::targets::{Target, resolve_provider};
use crate::error::{Error, Result};
use crate::parts::answer_text;
use crate::typed_values::decode_output;
use crate::worker::attempt::children::{ChildRequest, ChildTask, PendingChild};
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::operation::{Listener, Operation};
use crate::worker::replay::digests::digest;
use crate::worker::replay::records::{Record, RecordKind, RecordStatus, checked_depth};
use crate::worker::replay::scope::{OperationIdentity, Wait};

/// A builder for a child task. Await it to get the child's result or error. If the child returns no
/// result, you get the text that the child wrote.
#[must_use = "no child is created until this is awaited"]
pub struct Call<Output = Value> {
    pub(crate) attempt: Arc<Attempt>,
    pub(crate) target: Target,
    pub(crate) id: Option<String>,
    pub(crate) submission: Submission,
    pub(crate) output: PhantomData<fn() -> Output>,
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

    /// Reserves this amount in escrow for the child's [charges](crate::worker::Task::charge). The
    /// unused part is refunded when the child ends.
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
        let input_digest = digest(json!([target.key(), input]));
        let name = id
            .clone()
            .unwrap_or_else(|| format!("{}:{}", target.key(), digest(input)));
        let identity = OperationIdentity::new(
            RecordKind::Call,
            format!("call:{name}"),
            &id.unwrap_or(target.name),
            Some(input_digest.clone()),
        );

        let operation = Operation::begin(&attempt, identity).await?;
        operation
            .read(|record| check_input(record, &input_digest, &name))
            .transpose()
            .map_err(|error| attempt.fail_with(error))?;
        // `earlier` is the status that an earlier attempt recorded. If the child had already ended,
        // only restore the output that the call wrote.
        if operation.earlier.is_some_and(is_over) {
            operation.replay_output().await?;
        } else {
            run_child(&operation, submission).await?;
        }

        let outcome = operation.read(recorded_outcome).unwrap_or(Ok(Value::Null));
        if let Err(error) = &outcome {
            attempt
                .state
                .lock()
                .replay
                .track_failure(&operation.key, error);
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
    // The listener is an inbox that receives the created child, and later its result.
    let listener = Listener::new(attempt, key);
    let wait = || Wait::Children(key.clone());
    let is_streamed = submission.is_streamed();
    let recorded_child = operation.read(|record| record.child.clone()).flatten();
    let id = match recorded_child {
        Some(id) if *earlier == Some(RecordStatus::Waiting) => id,
        _ => {
            warn_about_custom_key(attempt, &submission);
            let mut task = child_request(submission)?;
            resolve_provider(&attempt.api, &mut task).await?;
            attempt.change(|state| {
                let request = build_creation_request(task, key, state.replay.records.get(key));
                state.children.queue.push_back(PendingChild {
                    request,
                    listener: key.clone(),
                    index: 0,
                });
            });

            let created = operation
                .wait(wait(), listener.until(|inbox| inbox.created.pop()))
                .await?;
            let child = created.child?;
            operation
                .commit_wait(Some(child.part()), |record| {
                    record.child = Some(child.id.clone())
                })
                .await?;
            child.id
        }
    };

    // Older libraries saved all progress in one snapshot, which this library converts to records.
    // For a finished child, the snapshot has the child's text but not its result. A record that has
    // `state.text` is such a converted record.
    if let Some((known_text, order)) = operation
        .read(|record| record.state.text.clone().zip(Some(record.order)))
        .flatten()
    {
        let end =
            ChildEnd::read(attempt, fetch_child(attempt, &id).await?, Some(known_text)).await?;

        let replay = &mut attempt.state.lock().replay;
        let record = replay.record(key, RecordStatus::Completed);
        end.fill(record);
        record.order = order;
        record.ended_ms = Some(record.started_ms);
        return Ok(());
    }

    // A record without a digest (a hash of the arguments) was converted from the progress that an
    // older library saved. The server does not attach the child's result to such a record, so fetch
    // the child.
    if operation.read(|record| record.digest.is_none()) == Some(true) {
        let child = fetch_child(attempt, &id).await?;
        if child.has_ended() {
            attempt.change(|state| state.child_ended(&child));
        }
    }

    attempt
        .state
        .lock()
        .outcomes
        .listen(format!("child:{id}"), key);
    if is_streamed {
        if *earlier == Some(RecordStatus::Waiting) {
            // An earlier attempt already announced the child in this task's stream, with a `task`
            // part. Save that part in the record too, because a retry of this task writes the saved
            // output to a new stream. The announcement must come before the child's output there as
            // well.
            let mut part = fetch_child(attempt, &id).await?.part();
            part["status"] = "pending".into();
            attempt
                .state
                .lock()
                .replay
                .scope_mut(key)
                .final_parts
                .push(part.into());
        }

        // Copy the child's output to this task's stream until the child ends.
        Box::pin(relay(operation, &listener, &id)).await?;
    }

    let child = operation
        .wait(wait(), listener.until(|inbox| inbox.ended.pop_front()))
        .await?;
    // This call may be in one branch of `task.race`. If another branch's wait ended before this
    // child did, let that branch continue first.
    operation
        .await_outcome_order(&format!("child:{id}"))
        .await?;
    let end = ChildEnd::read(attempt, child, None).await?;
    operation
        .commit_end(Some(end.part.clone()), |record| end.fill(record))
        .await
}

/// Describes how a child task ended. `part` reports the end in the parent's stream, and `outcome`
/// is the child's result or error.
pub(crate) struct ChildEnd {
    pub child_id: String,
    pub part: Value,
    pub outcome: Result<Value, Value>,
}

impl ChildEnd {
    /// Reads the child's result. If the child returned nothing, the text that it wrote is the
    /// result.
    pub async fn read(
        attempt: &Attempt,
        mut child: ChildTask,
        known_text: Option<String>,
    ) -> Result<Self> {
        let part = child.part();
        if child.status != "completed" {
            return Ok(Self {
                child_id: child.id,
                part,
                outcome: Err(child.error),
            });
        }

        if child.output_omitted {
            child = fetch_child(attempt, &child.id).await?;
        }

        let written_text = match known_text {
            None if child.output.is_null() => {
                answer_text(&attempt.api.turn(&child.id).await?.parts)
            }
            known_text => known_text.unwrap_or_default(),
        };
        let result = if written_text.is_empty() {
            child.output
        } else {
            written_text.into()
        };
        Ok(Self {
            child_id: child.id,
            part,
            outcome: Ok(result),
        })
    }

    pub fn fill(self, record: &mut Record) {
        record.error = Value::Null;
        match self.outcome {
            Ok(result) => record.complete(result),
            Err(error) => {
                record.status = RecordStatus::Caught;
                record.error = error;
            }
        }
    }
}

pub(crate) fn recorded_outcome(record: &Record) -> Result<Value> {
    // A child's error is fatal, because running the parent again would only find the same failed
    // child.
    if record.status == RecordStatus::Completed {
        Ok(record.value()?)
    } else {
        Err(Error::from_task_error(&record.error).into_fatal())
    }
}

/// Returns whether a call's record has the child's final outcome. Unlike a failed step, a failed
/// call is not run again.
pub(crate) fn is_over(status: RecordStatus) -> bool {
    status.is_finished() || status == RecordStatus::Failed
}

pub(crate) fn check_input(record: &Record, input_digest: &str, name: &str) -> Result {
    if record
        .digest
        .as_ref()
        .is_some_and(|digest| digest != input_digest)
    {
        return Err(Error::diverged(format!(
            "the call '{name}' differs from the call that an earlier attempt made with the same id. A replay \
             must use the same target and input. Compute changing values, such as timestamps, in a step"
        )));
    }
    Ok(())
}

pub(crate) fn child_request(submission: Submission) -> Result<Value> {
    checked_depth("a child's input and options", submission.into_request()?)
}

/// Warns once if the caller set the `key` option. The library replaces that key, because a replay
/// finds the child by a generated key.
pub(crate) fn warn_about_custom_key(attempt: &Attempt, submission: &Submission) {
    static WARNING: Once = Once::new();
    if submission.has_custom_key() {
        WARNING.call_once(|| {
            (attempt.log)(
                "The `key` option has no effect on a child task, so it does not prevent duplicates.",
            )
        });
    }
}

/// Builds the request that creates a call's child. The request has an idempotency key, so it is
/// safe to repeat. A call that was cancelled (`Withdrawn`) gets a new key, and therefore a new
/// child.
pub(crate) fn build_creation_request(
    mut task: Value,
    key: &str,
    record: Option<&Record>,
) -> ChildRequest {
    let mut idempotency_key = digest(json!(key));
    let mut continued_record = None;
    if let Some(record) = record {
        let is_withdrawn = record.status == RecordStatus::Withdrawn;
        if is_withdrawn {
            idempotency_key += &format!("-{}", record.tries);
        }
        // The call may have had a child before. That is the case if this task is a retry and
        // inherited the call from the failed task (`Pending`). It is also the case if this task
        // made the call earlier and then cancelled it. Ask the server to let the new child continue
        // where that earlier child stopped.
        if record.status == RecordStatus::Pending || (is_withdrawn && record.attempt > 0) {
            continued_record = Some(record.number);
        }
    }

    task["key"] = idempotency_key.into();
    ChildRequest {
        task,
        record: continued_record,
    }
}
