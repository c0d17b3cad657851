//! A task or a turn that is about to be submitted.

use std::marker::PhantomData;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde_json::{Value, json};

use super::api::{Api, escaped};
use super::file::{input_with, message_with};
use super::targets::{Target, is_did, is_id, resolve_provider};
use super::{File, TaskHandle, random_key, text};
use crate::error::{Error, Result};
use crate::task_type::{as_message, as_scheduled_input, as_task_input};

/// A builder for a task. Await it to submit the task.
#[must_use = "nothing is submitted until this is awaited"]
pub struct Submission<Output = Value> {
    api: Arc<Api>,
    pub(crate) input: Result<Value>,
    fields: Value,
    /// The agreement of the deal that is its target.
    deal: Option<String>,
    files: Vec<File>,
    conversation: Option<String>,
    /// Whether the input is a value of the handler's type, even if it looks like a text or a
    /// message.
    is_typed: bool,
    is_instruction: bool,
    output: PhantomData<fn() -> Output>,
}

impl Submission {
    pub(crate) fn new(api: Arc<Api>, input: impl Serialize) -> Self {
        let input = serde_json::to_value(input).map_err(Into::into);
        Self {
            api,
            input,
            fields: json!({}),
            deal: None,
            files: Vec::new(),
            conversation: None,
            is_typed: false,
            is_instruction: false,
            output: PhantomData,
        }
    }
}

impl<Output> Submission<Output> {
    pub(crate) fn typed<Other>(self) -> Submission<Other> {
        Self {
            is_typed: true,
            ..self
        }
        .with_output()
    }

    fn with_output<Other>(self) -> Submission<Other> {
        let Self {
            api,
            input,
            fields,
            deal,
            files,
            conversation,
            is_typed,
            is_instruction,
            ..
        } = self;

        Submission {
            api,
            input,
            fields,
            deal,
            files,
            conversation,
            is_typed,
            is_instruction,
            output: PhantomData,
        }
    }

    pub(crate) fn instruction(self) -> Self {
        Self {
            is_instruction: true,
            ..self
        }
    }

    pub(crate) fn has_own_key(&self) -> bool {
        !self.fields["key"].is_null()
    }

    pub(crate) fn is_streamed(&self) -> bool {
        self.fields["stream"] == true
    }

    /// For all but a call, which is the only operation that reads its child's stream.
    pub(crate) fn unstreamed(self) -> Result<Self> {
        if self.is_streamed() {
            Err(Error::fatal("only task.call() accepts the `stream` option"))
        } else {
            Ok(self)
        }
    }

    pub(crate) fn to(
        mut self,
        Target {
            name,
            capability,
            agreement,
        }: &Target,
    ) -> Self {
        self.deal.clone_from(agreement);
        let fields = [("capability", capability), ("agreement_id", agreement)].into_iter();
        let given = fields.filter_map(|(field, value)| Some((field, value.as_deref()?)));
        given.fold(self.target(name), |submission, (field, value)| {
            submission.field(field, value)
        })
    }

    /// Sets the target, which is a capability name, an agent id or a DID.
    pub fn target(self, target: &str) -> Self {
        self.field(
            if is_id(target) || is_did(target) {
                "provider_agent_id"
            } else {
                "capability"
            },
            target,
        )
    }

    /// Submits the task as a turn in the named conversation.
    pub fn conversation(self, name: &str) -> Self {
        Self {
            conversation: Some(name.to_owned()),
            ..self
        }
    }

    /// Sets the end user that the task belongs to.
    pub fn user(self, user: &str) -> Self {
        self.field("external_client", user)
    }

    /// Attaches a file. The handler reads it from [`Task::files`](crate::worker::Task::files).
    pub fn file(mut self, file: &File) -> Self {
        self.files.push(file.clone());
        self
    }

    /// Adds a tag. Filters and rules use tags to select tasks.
    pub fn tag(mut self, name: &str, value: &str) -> Self {
        if !self.fields["tags"].is_object() {
            self.fields["tags"] = json!({});
        }
        self.fields["tags"][name] = value.into();
        self
    }

    /// Sets any field of the REST request, such as `key`, `options` or `deadline_ms`.
    pub fn field(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields[name] = value.into();
        self
    }
}

impl Submission {
    /// Returns the task or turn as the API shows it.
    async fn create(self) -> Result<Value> {
        let api = self.api.clone();
        let turns = self
            .conversation
            .as_ref()
            .map(|name| format!("/api/v1/conversations/{}/turns", escaped(name)));
        let mut request = self.unstreamed()?.into_request()?;
        resolve_provider(&api, &mut request).await?;
        api.post(turns.as_deref().unwrap_or("/api/v1/tasks"), &request)
            .await
    }

    pub(crate) fn into_request(self) -> Result<Value> {
        let mut body = self.into_body()?;
        if body["key"].is_null() {
            body["key"] = random_key().into();
        }
        #[cfg(feature = "opentelemetry")]
        crate::trace::inject(&mut body);
        Ok(body)
    }

    /// A schedule's task. A run has no random key, and is no part of the trace that has declared
    /// it.
    pub(crate) fn into_scheduled(mut self, may_be_turn: bool) -> Result<Value> {
        if may_be_turn {
            let has_options = !self.fields["options"].is_null();
            self.input = as_scheduled_input(self.input.clone()?, self.is_typed, has_options);
            self.is_typed = false;
        }
        self.into_body()
    }

    fn into_body(self) -> Result<Value> {
        let agreement = self.fields["agreement_id"].as_str().unwrap_or_default();
        if self
            .deal
            .as_ref()
            .is_some_and(|deal| !deal.eq_ignore_ascii_case(agreement))
        {
            let message = "the `agreement_id` option differs from the id in the deal. Remove the option: you do \
                 not need it when the target is a deal";
            return Err(Error::coded("invalid_payload", message).into_fatal());
        }

        let is_turn = self.conversation.is_some() || self.is_instruction;
        let mut body = self.fields;
        let mut input = match self.input? {
            typed if self.is_typed && is_turn => as_message(typed),
            typed if self.is_typed && !self.files.is_empty() => {
                json!({ "message": message_with(as_message(typed), &self.files)? })
            }
            typed if self.is_typed => as_task_input(typed, !body["options"].is_null()),
            Value::String(text) => json!({ "text": text }),
            other => other,
        };

        if is_turn {
            let is_text = input["text"].is_string()
                && input.as_object().is_some_and(|fields| fields.len() == 1);
            let field = if self.is_instruction {
                "instruction"
            } else {
                "message"
            };
            body[field] = message_with(
                if is_text { input["text"].take() } else { input },
                &self.files,
            )?;
            return Ok(body);
        }

        if !self.is_typed {
            input = input_with(input, &self.files)?;
        }

        if (input.is_object() || input.is_null())
            && let Some(options) = body
                .as_object_mut()
                .and_then(|fields| fields.remove("options"))
        {
            input["options"] = options;
        }

        body["input"] = input;
        Ok(body)
    }
}

impl<Output: 'static> IntoFuture for Submission<Output> {
    type Output = Result<TaskHandle<Output>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let api = self.api.clone();
        // Muster knows a random key only from an earlier try of this very submission.
        let has_own_key = self.has_own_key();
        Box::pin(async move {
            let task = self.with_output().create().await?;
            let existed = has_own_key && task["existed"] == true;
            Ok(TaskHandle {
                id: text(&task["id"]).to_owned(),
                existed,
                api,
                output: PhantomData,
            })
        })
    }
}
