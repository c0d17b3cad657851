//! Builds and sends the request that submits a task.
//!
//! If the task belongs to a conversation, it is submitted as a *turn*, which is a task that answers
//! one message.

use std::marker::PhantomData;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::handle::TaskHandle;
use super::targets::{Target, TaskRequestView, is_did, is_id, resolve_provider};
use crate::client::files::file::{File, input_with, message_with};
use crate::client::transport::api::{Api, percent_encoded, random_key};
use crate::client::transport::responses::parse_response;
use crate::error::{Error, Result};
use crate::json::{or_default, take_field, view};
use crate::typed_values::{InputView, as_message, as_scheduled_input, as_task_input};

/// A builder for a task. Await it to submit the task.
#[must_use = "nothing is submitted until this is awaited"]
pub struct Submission<Output = Value> {
    api: Arc<Api>,
    pub(crate) input: Result<Value>,
    fields: Value,
    /// The agreement id of the deal that was passed as the target, if any.
    deal: Option<String>,
    files: Vec<File>,
    conversation: Option<String>,
    /// Whether the input is a value of a [`TaskType`](crate::TaskType). Such an input must not be
    /// interpreted as a text or a message, even if it looks like one.
    is_typed: bool,
    is_instruction: bool,
    output: PhantomData<fn() -> Output>,
}

#[derive(Deserialize)]
struct SubmittedTask {
    id: String,
    #[serde(default, deserialize_with = "or_default")]
    existed: bool,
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

    fn known_fields(&self) -> TaskRequestView<'_> {
        view(&self.fields)
    }

    pub(crate) fn has_custom_key(&self) -> bool {
        !self.known_fields().key.is_null()
    }

    /// Returns a field of the request, or null if the field is not set.
    pub(crate) fn field_value(&self, name: &str) -> &Value {
        &self.fields[name]
    }

    pub(crate) fn is_streamed(&self) -> bool {
        self.known_fields().stream
    }

    /// Rejects the `stream` option. Only `Task::call` supports it, because no other operation reads
    /// its child's stream.
    pub(crate) fn reject_streaming(self) -> Result<Self> {
        if self.is_streamed() {
            Err(Error::fatal("only task.call() accepts the `stream` option"))
        } else {
            Ok(self)
        }
    }

    pub(crate) fn to(mut self, target: &Target) -> Self {
        self.deal.clone_from(&target.agreement);

        let mut submission = self.target(&target.name);
        if let Some(capability) = &target.capability {
            submission = submission.field("capability", capability.as_str());
        }
        if let Some(agreement_id) = &target.agreement {
            submission = submission.field("agreement_id", agreement_id.as_str());
        }
        submission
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
        let tags = &mut self.fields["tags"];
        if !tags.is_object() {
            *tags = json!({});
        }
        tags[name] = value.into();
        self
    }

    /// Sets any field of the REST request, such as `key`, `options` or `deadline_ms`.
    pub fn field(mut self, name: &str, value: impl Into<Value>) -> Self {
        self.fields[name] = value.into();
        self
    }
}

impl Submission {
    /// Sends the request, and returns the server's response.
    async fn create(self) -> Result<Value> {
        let api = self.api.clone();
        let turns = self
            .conversation
            .as_ref()
            .map(|name| format!("/api/v1/conversations/{}/turns", percent_encoded(name)));
        let mut request = self.reject_streaming()?.into_request()?;
        resolve_provider(&api, &mut request).await?;
        api.post(turns.as_deref().unwrap_or("/api/v1/tasks"), &request)
            .await
    }

    pub(crate) fn into_request(self) -> Result<Value> {
        let has_custom_key = self.has_custom_key();
        let mut body = self.into_body()?;
        if !has_custom_key {
            body["key"] = random_key().into();
        }
        #[cfg(feature = "opentelemetry")]
        crate::trace::inject(&mut body);
        Ok(body)
    }

    /// Returns the request from which a schedule creates its tasks. Every run uses this same
    /// request, so it must not contain a random idempotency key or a trace context.
    pub(crate) fn into_scheduled(mut self, may_be_turn: bool) -> Result<Value> {
        if may_be_turn {
            let has_options = self.known_fields().options.is_some();
            self.input = as_scheduled_input(self.input.clone()?, self.is_typed, has_options);
            self.is_typed = false;
        }
        self.into_body()
    }

    fn into_body(self) -> Result<Value> {
        let known_fields = self.known_fields();
        let has_options = known_fields.options.is_some();
        let agreement = known_fields.agreement_id;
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
        // Convert the input to the form that the server stores. A plain string becomes
        // `{"text": ...}`. A `TaskType` value may happen to have that shape too, or the shape of a
        // chat message. If that could confuse the worker, wrap the value in a chat message.
        let mut input = match self.input? {
            typed if self.is_typed && is_turn => as_message(typed),
            typed if self.is_typed && !self.files.is_empty() => {
                json!({ "message": message_with(as_message(typed), &self.files)? })
            }
            typed if self.is_typed => as_task_input(typed, has_options),
            Value::String(text) => json!({ "text": text }),
            other => other,
        };

        if is_turn {
            let is_text = view::<InputView<'_>>(&input).text.is_some()
                && input.as_object().is_some_and(|fields| fields.len() == 1);
            let field = if self.is_instruction {
                "instruction"
            } else {
                "message"
            };
            let message = if is_text {
                take_field(&mut input, "text")
            } else {
                input
            };
            body[field] = message_with(message, &self.files)?;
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
        // Report `existed` only if the caller chose the idempotency key. With a generated key, the
        // task can only exist already because the library retried this same request.
        let has_custom_key = self.has_custom_key();
        Box::pin(async move {
            let response = self.with_output().create().await?;
            let task: SubmittedTask = parse_response("the submitted task", response)?;
            Ok(TaskHandle::new(
                api,
                task.id,
                has_custom_key && task.existed,
            ))
        })
    }
}
