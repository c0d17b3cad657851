//! Runs one child task and waits for its result. A replay finds the same child through the call's
//! step record.
//!
//! If the child had already ended in an earlier attempt, the call returns the saved result without
//! waiting.

use std::marker::PhantomData;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::creation::fetch_child;
use super::options::{ChildIdentity, check_child_options};
use super::relay::relay;
use crate::client::tasks::submission::Submission;
use crate::client::tasks::targets::{Target, resolve_provider};
use crate::error::{Error, Result};
use crate::parts::answer_text;
use crate::typed_values::decode_output;
use crate::worker::attempt::children::{ChildRequest, ChildTask, PendingChild};
use crate::worker::attempt::handle::Attempt;
use crate::worker::operations::operation::{Listener, Operation};
use crate::worker::operations::rejections::{caught_rejection, record_rejection};
use crate::worker::replay::call_records::{CallRecord, is_binding};
use crate::worker::replay::digests::digest;
use crate::worker::replay::old_records::{converted_child_text, must_fetch_child};
use crate::worker::replay::records::{
    Record, RecordKind, RecordStatus, RejectedRequest, checked_depth,
};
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

    /// Sets any field of the REST request, such as `deadline_ms`. The field `key` is rejected,
    /// because a replay never repeats a child.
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
            mut submission,
            ..
        } = self;
        let parent = attempt.scope()?;
        let recorded_digests = |name: &str| -> Vec<_> {
            let stem = format!("{parent}/call:{name}");
            let state = attempt.state.lock();
            let records = state.replay.records.with_stem(&stem);
            records.map(|record| record.digest.clone()).collect()
        };

        let input = submission.input.clone()?;
        let child = ChildIdentity { id, input }.into_recorded(&attempt, |child| {
            let (name, input_digest) = name_and_digest(&target, child);
            recorded_digests(&name).contains(&Some(input_digest))
        });
        let (name, input_digest) = name_and_digest(&target, &child);
        check_child_options(&attempt, "call", |field| submission.field_value(field))?;
        submission.input = Ok(child.input);

        let identity = OperationIdentity {
            child_target: child.id.is_none().then(|| target.name.clone()),
            ..OperationIdentity::new(
                RecordKind::Call,
                format!("call:{name}"),
                child.id.as_ref().unwrap_or(&target.name),
                Some(input_digest.clone()),
            )
        };

        let operation = Operation::begin(&attempt, identity).await?;
        operation
            .read(|record| check_input(record, &input_digest, &name))
            .transpose()
            .map_err(|error| attempt.fail_with(error))?;
        if caught_rejection(&operation).is_some() {
            let rejection = operation.replay_error();
            return operation.end(Err(rejection)).await;
        }

        // If the child had already ended in an earlier attempt, only restore the output that the
        // call wrote.
        if operation.read(has_outcome) == Some(true) {
            operation.replay_output().await?;
        } else if let Err(error) = run_child(&operation, submission).await {
            return operation.end(Err(error)).await;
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

/// Returns the name of a call in its record's key, and the digest of its target and input.
fn name_and_digest(target: &Target, child: &ChildIdentity) -> (String, String) {
    let name = match &child.id {
        Some(id) => id.clone(),
        None => format!("{}:{}", target.key(), digest(child.input.clone())),
    };
    (name, digest(json!([target.key(), child.input])))
}

/// Asks the server for the call's child, and records a rejection.
async fn create_child(
    operation: &Operation,
    listener: &Listener,
    submission: Submission,
) -> Result<ChildTask> {
    let Operation { attempt, key, .. } = operation;
    let task = child_request(submission)
        .map_err(|error| record_rejection(operation, error, RejectedRequest::default()))?;
    let mut request =
        build_creation_request(task, key, attempt.state.lock().replay.records.get(key));
    let rejected = RejectedRequest {
        key: request.task["key"].as_str().map(str::to_owned),
        record: request.record,
        ..RejectedRequest::default()
    };

    let creating = async {
        resolve_provider(&attempt.api, &mut request.task).await?;
        attempt.change(|state| {
            state.children.queue.push_back(PendingChild {
                request,
                record: CallRecord {
                    key: key.clone(),
                    map_input: None,
                },
                listener: key.clone(),
                index: 0,
            });
        });

        let created = listener.until(|inbox| inbox.created.pop());
        operation
            .wait(Wait::Children(key.clone()), created)
            .await?
            .child
    };
    let created = creating.await;
    created.map_err(|error| record_rejection(operation, error, rejected))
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
            let child = create_child(operation, &listener, submission).await?;
            operation
                .commit_wait(Some(child.part(is_streamed)), |record| {
                    record.child = Some(child.id.clone())
                })
                .await?;
            child.id
        }
    };

    if let Some((known_text, order)) = operation
        .read(|record| converted_child_text(record).zip(Some(record.order)))
        .flatten()
    {
        let end = ChildEnd::read(
            attempt,
            fetch_child(attempt, &id).await?,
            Some(known_text),
            is_streamed,
        )
        .await?;

        let replay = &mut attempt.state.lock().replay;
        let record = replay.record(key, RecordStatus::Completed);
        end.fill(record);
        record.order = order;
        record.ended_ms = Some(record.started_ms);
        return Ok(());
    }

    if operation.read(must_fetch_child) == Some(true) {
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
            let mut part = fetch_child(attempt, &id).await?.part(is_streamed);
            part["status"] = "pending".into();
            if operation.read(|record| record.marks.is_some()) == Some(true) {
                let replay = &mut attempt.state.lock().replay;
                replay.scope_mut(key).final_parts.push(part.into());
            } else {
                // The stream has restarted since.
                operation.commit_wait(Some(part), |_| {}).await?;
            }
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
    let end = ChildEnd::read(attempt, child, None, is_streamed).await?;
    if is_streamed && end.outcome.is_err() {
        let replay = &mut attempt.state.lock().replay;
        replay.take_back_text(key);
        let scope = replay.scope_mut(key);
        // The output of a failed child must not become final, so that the handler can replace it.
        scope.is_new_failure = true;
        scope.buffered.clear();
        if !scope.unfinished.is_empty() {
            replay.record_failed_stream(key, end.part.clone().into(), |record| end.fill(record));
            return Ok(());
        }
    }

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
        is_streamed: bool,
    ) -> Result<Self> {
        let part = child.part(is_streamed);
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
/// child is not run again.
pub(crate) fn has_outcome(record: &Record) -> bool {
    let has_ended = record.status.is_finished() || record.status == RecordStatus::Failed;
    has_ended && record.state.rejected.is_none()
}

pub(crate) fn check_input(record: &Record, input_digest: &str, name: &str) -> Result {
    if is_binding(record)
        && record
            .digest
            .as_ref()
            .is_some_and(|digest| digest != input_digest)
    {
        return Err(Error::diverged(
            Some(&record.name),
            format!(
                "the call '{name}' differs from the call that an earlier attempt made with the same id. A replay \
             must use the same target and input. Compute changing values, such as timestamps, in a step"
            ),
        ));
    }
    Ok(())
}

pub(crate) fn child_request(submission: Submission) -> Result<Value> {
    checked_depth("a child's input and options", submission.into_request()?)
}

/// Builds the request that creates a call's child. The request has an idempotency key, so it is
/// safe to repeat. A call whose child was cancelled (`Withdrawn`) gets a new key, and therefore a
/// new child.
pub(crate) fn build_creation_request(
    mut task: Value,
    key: &str,
    record: Option<&Record>,
) -> ChildRequest {
    let mut idempotency_key = digest(json!(key));
    let mut continued_record = None;
    if let Some(record) = record {
        let is_withdrawn = record.status == RecordStatus::Withdrawn;
        if is_withdrawn && record.child.is_some() {
            idempotency_key += &format!("-{}", record.tries);
        }
        // The call may have had a child before. That is the case if this task is a retry and
        // inherited the call from the failed task (`Pending`). It is also the case if the handler
        // made the call earlier and then cancelled it. Ask the server to let the new child continue
        // where that earlier child stopped.
        if record.status == RecordStatus::Pending || is_withdrawn {
            continued_record = Some(record.number);
        }
        // The rejection has replaced the status from which the earlier request was built.
        if let Some(rejected) = &record.state.rejected {
            idempotency_key = rejected.key.clone().unwrap_or(idempotency_key);
            continued_record = continued_record.or(rejected.record);
        }
    }

    task["key"] = idempotency_key.into();
    ChildRequest {
        task,
        record: continued_record,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rejected_call_asks_again_with_the_same_request() {
        let mut record = Record {
            number: 7,
            kind: RecordKind::Call,
            status: RecordStatus::Failed,
            ..Record::default()
        };
        assert!(has_outcome(&record));

        record.state.rejected = Some(RejectedRequest {
            key: Some("key-2".into()),
            ..RejectedRequest::default()
        });
        assert!(!has_outcome(&record));
        let request = build_creation_request(json!({}), "/call:pay#1", Some(&record));
        assert_eq!(request.task["key"], "key-2");
        assert_eq!(request.record, None);

        record.status = RecordStatus::Pending;
        let request = build_creation_request(json!({}), "/call:pay#1", Some(&record));
        assert_eq!(request.record, Some(7));
    }
}
