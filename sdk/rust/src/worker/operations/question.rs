//! Asks a person a question, waits for the answer, and returns the recorded answer in a replay.
//!
//! The task may leave its worker while it waits. The handler is then replayed when the answer
//! arrives.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::operation::{Listener, Operation};
use super::race_order::{RaceAction, await_race_order};
use super::rejections::{caught_rejection, record_rejection};
use crate::error::{Error, Result};
use crate::json::{as_text, into_record, view};
use crate::old_records::OldFormat;
use crate::time::{milliseconds, parse_timestamp_ms};
use crate::worker::attempt::handle::Attempt;
use crate::worker::attempt::state::AttemptState;
use crate::worker::replay::digests::digest;
use crate::worker::replay::old_records::questions::{old_question_digests, old_question_name};
use crate::worker::replay::records::{
    Record, RecordKind, RecordStatus, RejectedRequest, checked_depth,
};
use crate::worker::replay::scope::{OperationIdentity, Wait};

/// The maximum length of a question's id before a suffix is added. The server allows 128 characters
/// in total.
const ID_CHARS_MAX: usize = 120;

/// The content of a question. A replay uses a hash of this content to find the question's record.
#[derive(Serialize)]
struct QuestionContent {
    kind: &'static str,
    prompt: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    /// The id of the tool call that the question refers to.
    #[serde(skip_serializing_if = "Option::is_none")]
    call: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    default: Option<Value>,
}

/// A question as it is sent to the server.
#[derive(Serialize)]
struct QuestionRequest<'a> {
    #[serde(flatten)]
    content: &'a QuestionContent,
    id: &'a str,
    ends_step: bool,
}

/// The `answer` part of a question.
#[derive(Default, Deserialize)]
#[serde(default)]
struct QuestionAnswer {
    value: Value,
}

/// A builder for a question. Await it to get the answer.
#[must_use = "nothing is asked until this is awaited"]
pub struct Question<T> {
    attempt: Arc<Attempt>,
    content: QuestionContent,
    id: Option<String>,
    timeout: Option<Duration>,
    answer: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Question<T> {
    pub(crate) fn new(attempt: Arc<Attempt>, kind: &'static str, prompt: &str) -> Self {
        let content = QuestionContent {
            kind,
            prompt: prompt.to_owned(),
            to: None,
            call: None,
            schema: None,
            default: None,
        };
        Self {
            attempt,
            content,
            id: None,
            timeout: None,
            answer: PhantomData,
        }
    }

    /// The id that clients use to answer the question. By default, the id is derived from the
    /// content of the question.
    pub fn id(self, id: &str) -> Self {
        Self {
            id: Some(id.to_owned()).filter(|id| !id.is_empty()),
            ..self
        }
    }

    /// Specifies who can answer: `client`, `owner`, `customer` or `provider`. With `owner`, the staff
    /// that submitted the task must answer, and the end user can neither answer nor read the question.
    /// With `provider`, the owner of the worker's own agent must answer, and no other owner sees the
    /// question. On another owner's task, `owner` is an error: use `provider`, or `customer` to ask
    /// that owner's staff.
    pub fn to(mut self, respondent: &str) -> Self {
        self.content.to = Some(respondent.to_owned());
        self
    }

    /// Sets the id of the tool call that the question refers to. If an approval refers to no tool
    /// call, it writes its own tool call part to represent the request.
    pub fn call(mut self, id: &str) -> Self {
        self.content.call = Some(id.to_owned());
        self
    }

    /// The JSON Schema that describes a valid answer.
    pub fn schema(mut self, schema: Value) -> Self {
        self.content.schema = Some(schema);
        self
    }

    /// Sets the answer to use when the question expires. Without a default answer, the task fails
    /// when the question expires.
    pub fn default(mut self, answer: impl Into<Value>) -> Self {
        self.content.default = Some(answer.into());
        self
    }

    /// Sets how long the question stays open. The default is 7 days.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    async fn run(mut self) -> Result<T> {
        // `customer` and `owner` reach the same people, so a parked task may change from one to the other.
        let mut recorded = json!(self.content);
        if recorded["to"] == "customer" {
            recorded["to"] = "owner".into();
        }
        let recorded = checked_depth("a question", recorded)?;
        // Another default can change neither an answer that was given, nor a question that is open.
        let mut content = recorded.clone();
        if let Value::Object(fields) = &mut content {
            fields.remove("default");
        }
        let content_digest = digest(content);

        let parent = self.attempt.scope()?;
        let old_name = || {
            old_question_name(
                &self.attempt.state.lock().replay.records,
                &parent,
                &recorded,
            )
        };
        let name = self.id.clone().or_else(old_name);
        let name = name.unwrap_or_else(|| content_digest.clone());
        let (kind, label) = if self.content.kind == "approval" {
            (RecordKind::Approval, "approval")
        } else {
            (RecordKind::Question, "question")
        };
        let identity = OperationIdentity::new(
            kind,
            format!("question:{name}"),
            self.id.as_deref().unwrap_or(label),
            Some(content_digest.clone()),
        );

        let operation = Operation::begin(&self.attempt, identity).await?;
        let about = |what: &str| format!("the question '{name}' {what}");
        let mut accepted_digests = vec![content_digest];
        if operation.old_format().is_some() {
            accepted_digests.extend(old_question_digests(&recorded));
        }
        let is_same = |record: &Record| {
            let recorded_digest = record.digest.as_ref();
            recorded_digest.is_some_and(|digest| accepted_digests.contains(digest))
        };
        if operation.read(is_same) == Some(false) {
            let message = about(
                "differs from the question that an earlier attempt asked with the same id: compute \
                     its content in a step, so that it stays the same in a replay",
            );
            let step = self.id.as_deref().unwrap_or(label);
            return Err(self.attempt.fail_with(Error::diverged(Some(step), message)));
        }

        let answer = self.answer(&operation, &name).await;
        let answer = operation.end(answer).await?;
        if kind == RecordKind::Approval {
            let replay = &mut self.attempt.state.lock().replay;
            let is_granted = answer["value"] == true;
            replay.recorded_path(&parent).note_approval(is_granted);
        }
        if let Some(error) = answer.get("error") {
            return Err(Error::fatal(about(&format!(
                "was answered with an error: {}",
                as_text(error)
            ))));
        }

        // Do not reword this error message. A handler may catch the error and pass its text to a
        // step or a child task. After an upgrade, a replay with different text would not match the
        // saved record.
        T::deserialize(&into_record::<QuestionAnswer>(answer).value)
            .map_err(|error| Error::fatal(about(&format!("got an unfit answer: {error}"))))
    }

    /// Returns the recorded outcome, or else asks the question and waits for the answer.
    async fn answer(&mut self, operation: &Operation, name: &str) -> Result<Value> {
        if operation.is_finished() {
            operation.replay_output().await?;
        } else {
            self.ask(operation, name).await?;
        }

        match caught_rejection(operation) {
            Some(_) => Err(operation.replay_error()),
            None => operation.value(),
        }
    }

    async fn ask(&mut self, operation: &Operation, name: &str) -> Result {
        let Operation {
            attempt,
            key,
            earlier,
        } = operation;
        // Chat clients display an approval as part of a tool call. If the approval refers to no
        // tool call, write a tool call for it. End users and buyers read the stream, so a question
        // for staff gets no tool call.
        let is_for_staff = matches!(
            self.content.to.as_deref(),
            Some("owner" | "customer" | "provider")
        );
        let writes_call =
            self.content.kind == "approval" && self.content.call.is_none() && !is_for_staff;
        // Each try of the question gets its own tool call id.
        let tries = attempt.state.lock().replay.scope(key).tries;
        let suffix = if tries > 1 {
            format!("-{tries}")
        } else {
            String::new()
        };

        let call = format!("approval_{}{suffix}", digest(json!([attempt.id(), key])));
        let arguments = json!({ "prompt": self.content.prompt });
        let part = writes_call
            .then(|| json!({ "type": "tool_call", "id": call, "name": "approval", "arguments": arguments }));
        if writes_call {
            self.content.call = Some(call.clone());
        }

        // A record has `marks` once its output is in the stream, unless it comes from a checkpoint.
        let has_marks = operation.read(|record| record.marks.is_some()) == Some(true);
        let is_in_stream = has_marks || operation.old_format() == Some(OldFormat::Zero);
        if *earlier != Some(RecordStatus::Waiting) {
            let id = self.unused_id(name);
            operation
                .commit_wait(part, |record| record.question = Some(id))
                .await?;
        } else if is_in_stream {
            attempt
                .state
                .lock()
                .replay
                .scope_mut(key)
                .final_parts
                .extend(part.map(Into::into));
        } else {
            operation.commit_wait(part, |_| {}).await?;
        }

        let id = operation
            .read(|record| record.question.clone())
            .flatten()
            .unwrap_or_default();
        let answer = self.await_answer(operation, id).await?;
        let result = if view::<QuestionAnswer>(&answer).value == true {
            json!({ "type": "tool_result", "call": call, "output": "approved" })
        } else {
            json!({ "type": "tool_result", "call": call, "denied": true })
        };

        let status = if answer.get("error").is_some() {
            RecordStatus::Caught
        } else {
            RecordStatus::Completed
        };
        let outcome = |record: &mut Record| {
            record.complete(answer);
            record.status = status;
        };
        operation
            .commit_end(writes_call.then_some(result), outcome)
            .await
    }

    fn unused_id(&self, name: &str) -> String {
        let name: String = name.chars().take(ID_CHARS_MAX).collect();
        let AttemptState {
            question_ids,
            last_suffixes,
            ..
        } = &mut *self.attempt.state.lock();
        let number = last_suffixes.entry(name.clone()).or_default();

        loop {
            *number += 1;
            let id = if *number == 1 {
                name.clone()
            } else {
                format!("{name}-{number}")
            };
            if question_ids.insert(id.clone()) {
                return id;
            }
        }
    }

    async fn await_answer(&self, operation: &Operation, id: String) -> Result<Value> {
        let attempt = &self.attempt;
        let name = format!("question:{id}");
        let expired_at = attempt.task.expired_questions.get(&id);
        if let Some(expiry) = expired_at.and_then(|time| parse_timestamp_ms(time)) {
            await_race_order(attempt, &operation.key, RaceAction::Timer(expiry)).await?;
            // The question has expired without an answer, so the task must fail. The server does
            // that itself when a task with an expired question is parked (taken off its worker). So
            // park the task for 1 ms.
            return Err(attempt.park_for(1));
        }

        let listener = Listener::new(attempt, &operation.key);
        let is_open = attempt.task.questions.iter().any(|open| open.id == id);
        let is_answered = attempt.state.lock().outcomes.is_known(&name);
        attempt
            .state
            .lock()
            .outcomes
            .listen(name.clone(), &listener.key);

        if !is_open && !is_answered {
            let question = QuestionRequest {
                content: &self.content,
                id: &id,
                ends_step: false,
            };
            let expires_ms = self.timeout.map(|timeout| milliseconds(timeout).max(1));
            match attempt
                .send(
                    "renew",
                    json!({ "questions": [question], "expires_ms": expires_ms }),
                )
                .await
            {
                Ok(()) => {}
                // The library only sends well-formed ids. A rejected id therefore means that the
                // question has already been answered, so fetch the answer.
                Err(error) if error.known_details().field == Some("questions[0].id") => {
                    // The server returns an answer only together with the question's record, so
                    // save the record first.
                    operation.save().await?;
                    attempt.refresh().await?;
                }
                Err(error) => {
                    let request = RejectedRequest::default();
                    return Err(record_rejection(operation, error.into_fatal(), request));
                }
            }
        }

        let answer = operation
            .wait(
                Wait::Question(id),
                listener.until(|inbox| inbox.answers.pop_front()),
            )
            .await?;
        operation.await_outcome_order(&name).await?;
        Ok(answer)
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for Question<T> {
    type Output = Result<T>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
