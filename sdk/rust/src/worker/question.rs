//! Asks a task's client, and replays the answer.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attempt::Attempt;
use super::operation::{Listener, Operation};
use super::records::{Kind, Record, Status, checked_depth};
use super::rivals::{Next, order};
use super::scope::{Identity, Wait};
use super::state::State;
use super::waits::{digest, milliseconds, ms_of};
use crate::client::{as_text, items};
use crate::error::{Error, Result};

/// Leaves room for a suffix within the server's 128.
const ID_CHARS_MAX: usize = 120;

/// A builder for a question. Await it to get the answer.
#[must_use = "nothing is asked until this is awaited"]
pub struct Question<T> {
    attempt: Arc<Attempt>,
    fields: Value,
    id: Option<String>,
    timeout: Option<Duration>,
    answer: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Question<T> {
    pub(super) fn new(attempt: Arc<Attempt>, kind: &str, prompt: &str) -> Self {
        let fields = json!({ "kind": kind, "prompt": prompt });
        Self {
            attempt,
            fields,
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

    /// Specifies who can answer: `client` or `owner`. With `owner`, the end user cannot answer.
    pub fn to(self, respondent: &str) -> Self {
        self.with("to", respondent.into())
    }

    /// Sets the id of the tool call that the question refers to. If you do not set an id, an
    /// approval writes a tool call part to represent the request.
    pub fn call(self, id: &str) -> Self {
        self.with("call", id.into())
    }

    /// The JSON Schema that describes a valid answer.
    pub fn schema(self, schema: Value) -> Self {
        self.with("schema", schema)
    }

    /// Sets the answer to use when the question expires. Without a default answer, the task fails
    /// when the question expires.
    pub fn default(self, answer: impl Into<Value>) -> Self {
        self.with("default", answer.into())
    }

    /// Sets how long the question stays open. The default is 7 days.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self {
            timeout: Some(timeout),
            ..self
        }
    }

    fn with(mut self, name: &str, value: Value) -> Self {
        self.fields[name] = value;
        self
    }

    async fn run(mut self) -> Result<T> {
        let asked = digest(checked_depth("a question", self.fields.clone())?);
        let name = self.id.clone().unwrap_or_else(|| asked.clone());
        let (kind, label) = if self.fields["kind"] == "approval" {
            (Kind::Approval, "approval")
        } else {
            (Kind::Question, "question")
        };
        let identity = Identity::new(
            kind,
            format!("question:{name}"),
            self.id.as_deref().unwrap_or(label),
            Some(asked.clone()),
        );

        let operation = Operation::begin(&self.attempt, identity).await?;
        let about = |what: &str| format!("the question '{name}' {what}");
        if operation.read(|record| record.digest != Some(asked)) == Some(true) {
            let error = Error::diverged(about(
                "differs from the question that an earlier attempt asked with the same id: compute \
                     its content in a step, so that it stays the same in a replay",
            ));
            return Err(self.attempt.fail_with(error));
        }

        if operation.is_finished() {
            operation.replay_output().await?;
        } else {
            self.ask(&operation, &name).await?;
        }

        let answer = operation.value();
        let answer = operation.end(answer).await?;
        if let Some(error) = answer.get("error") {
            return Err(Error::fatal(about(&format!(
                "was answered with an error: {}",
                as_text(error)
            ))));
        }

        // A replay builds this text again, so rewording it could make a parked task diverge.
        T::deserialize(&answer["value"])
            .map_err(|error| Error::fatal(about(&format!("got an unfit answer: {error}"))))
    }

    async fn ask(&mut self, operation: &Operation, name: &str) -> Result {
        let Operation {
            attempt,
            key,
            earlier,
        } = operation;
        let writes_call = self.fields["kind"] == "approval" && self.fields["call"].is_null();
        let tries = attempt.state.lock().replay.scope(key).tries;
        let suffix = if tries > 1 {
            format!("-{tries}")
        } else {
            String::new()
        };

        let call = format!("approval_{}{suffix}", digest(json!([attempt.id(), key])));
        let arguments = json!({ "prompt": self.fields["prompt"] });
        let part = writes_call
            .then(|| json!({ "type": "tool_call", "id": call, "name": "approval", "arguments": arguments }));
        if writes_call {
            self.fields["call"] = json!(call);
        }

        if *earlier == Some(Status::Waiting) {
            attempt
                .state
                .lock()
                .replay
                .scope_mut(key)
                .final_parts
                .extend(part.map(Into::into));
        } else {
            let id = self.unused_id(name);
            operation
                .commit_wait(part, |record| record.question = Some(id))
                .await?;
        }

        let id = operation
            .read(|record| record.question.clone())
            .flatten()
            .unwrap_or_default();
        let answer = self.await_answer(operation, id).await?;
        let result = if answer["value"] == true {
            json!({ "type": "tool_result", "call": call, "output": "approved" })
        } else {
            json!({ "type": "tool_result", "call": call, "denied": true })
        };

        let status = if answer.get("error").is_some() {
            Status::Caught
        } else {
            Status::Completed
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
        let State {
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
        if let Some(expiry) = ms_of(&attempt.task["expired_questions"][&id]) {
            order(attempt, &operation.key, Next::Timer(expiry)).await?;
            // No other branch has won before the expiry. The server fails a task that is parked
            // with such a question.
            return Err(attempt.park_for(1));
        }

        let listener = Listener::new(attempt, &operation.key);
        let is_open = items(&attempt.task["questions"])
            .iter()
            .any(|open| open["id"] == id);
        let is_answered = attempt.state.lock().outcomes.is_known(&name);
        attempt
            .state
            .lock()
            .outcomes
            .listen(name.clone(), &listener.key);

        if !is_open && !is_answered {
            let mut question = self.fields.clone();
            question["id"] = json!(id);
            question["ends_step"] = false.into();
            let expires_ms = self.timeout.map(|timeout| milliseconds(timeout).max(1));
            match attempt
                .send(
                    "renew",
                    json!({ "questions": [question], "expires_ms": expires_ms }),
                )
                .await
            {
                Ok(()) => {}
                // The library's ids are well-formed, so the server refuses one only once its
                // question is answered.
                Err(error) if error.details()["field"] == "questions[0].id" => {
                    // The server finds the answer through the record, which a checkpoint's question
                    // does not have yet.
                    operation.save().await?;
                    attempt.refresh().await?;
                }
                Err(error) => return Err(error.into_fatal()),
            }
        }

        let answer = operation
            .wait(
                Wait::Question(id),
                listener.until(|inbox| inbox.ended.pop_front()),
            )
            .await?;
        operation.order_outcome(&name).await?;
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
