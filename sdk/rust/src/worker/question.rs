//! Asks a task's client, and replays the answer.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::attempt::{Attempt, Operation, is_already_answered};
use super::replay::Wait;
use super::waits::{digest, milliseconds};
use crate::client::{as_text, items, text};
use crate::error::{Error, Result};

/// Leaves room for a suffix within the server's 128.
const ID_CHARS_MAX: usize = 120;

/// A question. Awaiting it gives the answer.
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
        Self { attempt, fields, id: None, timeout: None, answer: PhantomData }
    }

    /// The id under which the question is answered. By default it is derived from the question's content.
    pub fn id(self, id: &str) -> Self {
        Self { id: Some(id.to_owned()).filter(|id| !id.is_empty()), ..self }
    }

    /// Who may answer: `client`, or `owner`, which excludes the end user.
    pub fn to(self, respondent: &str) -> Self {
        self.with("to", respondent.into())
    }

    /// The id of the tool call that it is about. Without one, an approval writes its own.
    pub fn call(self, id: &str) -> Self {
        self.with("call", id.into())
    }

    /// A JSON Schema of the answer.
    pub fn schema(self, schema: Value) -> Self {
        self.with("schema", schema)
    }

    /// The answer after the timeout. Without one the task fails then.
    pub fn default(self, answer: impl Into<Value>) -> Self {
        self.with("default", answer.into())
    }

    /// How long it stays open; 7 days by default.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    fn with(mut self, name: &str, value: Value) -> Self {
        self.fields[name] = value;
        self
    }

    async fn run(mut self) -> Result<T> {
        let asked = digest(self.fields.clone());
        let name = self.id.take().unwrap_or_else(|| asked.clone());
        let operation = self.attempt.operation(&format!("question:{name}")).await?;
        let mut entry = operation.entry();
        let fatal = |what: &str| Error::fatal(format!("the question '{name}' {what}"));
        if !entry.is_null() && entry["digest"] != asked {
            return Err(fatal("differs from the one that an earlier attempt asked under this id"));
        }
        let writes_call = self.fields["kind"] == "approval" && self.fields["call"].is_null();
        let call = format!("approval_{}", digest(json!([self.attempt.id(), operation.key])));
        if writes_call {
            self.fields["call"] = json!(call);
        }
        if entry.is_null() {
            entry = json!({ "question": self.unused_id(&name), "digest": asked });
            let arguments = json!({ "prompt": self.fields["prompt"] });
            let part = json!({ "type": "tool_call", "id": call, "name": "approval", "arguments": arguments });
            operation.commit(&entry, writes_call.then_some(part)).await?;
        }
        if entry["answer"].is_null() {
            entry["answer"] = self.await_answer(&operation, text(&entry["question"])).await?;
            let part = if entry["answer"]["value"] == true {
                json!({ "type": "tool_result", "call": call, "output": "approved" })
            } else {
                json!({ "type": "tool_result", "call": call, "denied": true })
            };
            operation.commit(&entry, writes_call.then_some(part)).await?;
        }
        operation.finish(false).await;
        if let Some(error) = entry["answer"].get("error") {
            return Err(fatal(&format!("was answered with an error: {}", as_text(error))));
        }
        T::deserialize(&entry["answer"]["value"])
            .map_err(|error| fatal(&format!("got an unfit answer: {error}")))
    }

    fn unused_id(&self, name: &str) -> String {
        let name: String = name.chars().take(ID_CHARS_MAX).collect();
        let used = &mut self.attempt.state.lock().question_ids;
        let mut candidates = [name.clone()].into_iter().chain((2..).map(|number| format!("{name}-{number}")));
        candidates.find(|id| used.insert(id.clone())).unwrap_or_default()
    }

    async fn await_answer(&self, operation: &Operation<'_>, id: &str) -> Result<Value> {
        let attempt = &self.attempt;
        let mut question = self.fields.clone();
        question["id"] = id.into();
        question["ends_step"] = false.into();
        let expires_ms = self.timeout.map(|timeout| milliseconds(timeout).max(1));
        match attempt.send("renew", json!({ "questions": [question], "expires_ms": expires_ms })).await {
            Ok(()) => {
                operation.wait(Wait::Question(question), attempt.take_news(&format!("question:{id}"))).await?
            }
            Err(error) if is_already_answered(&error) => {}
            Err(error) => return Err(error.into_fatal()),
        }
        loop {
            let turn = attempt.api.turn(attempt.id()).await?;
            let is_answer = |part: &&Value| part["type"] == "answer" && part["question"] == id;
            if let Some(answer) = items(&turn["parts"]).iter().find(is_answer) {
                return Ok(answer.clone());
            }
            // The history ends at the last step, and other output may lie between that and the answer.
            operation.commit(&operation.entry(), None).await?;
        }
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for Question<T> {
    type Output = Result<T>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}
