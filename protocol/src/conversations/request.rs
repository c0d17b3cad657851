//! The requests that add a turn to a conversation, or change the conversation.

use serde::{Deserialize, Serialize};

use super::warnings::TurnWarning;
use crate::base::amount::Amount;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, AgreementId, TaskId};
use crate::base::json::{Json, LossyString, given, parse_object};
use crate::files::references::{FileReference, files_in};
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::amounts::MeterAmounts;
use crate::tasks::record::app_options::AppOptions;
use crate::tasks::record::budget::IfSpent;
use crate::tasks::record::questions::fingerprint;
use crate::tasks::record::queue_record::Priority;
use crate::tasks::record::tags::Tags;
use crate::tasks::record::{Task, TaskRequest};

/// The maximum number of parts in a message, and of messages in a context. The size limit alone is
/// not enough, because a parsed item takes far more memory than its JSON.
const ITEMS_MAX: usize = 10_000;
const MESSAGE_ID_CHARS_MAX: usize = 256;

/// The policy for a new turn when another turn is still open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = IfBusy)]
pub enum TurnBusyPolicy {
    /// The new turn runs after the open turns.
    #[default]
    Queue,
    /// The new turn cancels the open turns.
    Interrupt,
    /// The new turn is rejected.
    Reject,
    /// The new turn runs after the open turns, and never cancels any of them. Only an instruction
    /// uses this policy.
    #[serde(skip)]
    Wait,
}

/// Declares `TurnRequest`. The listed fields are passed on to [`TaskRequest`], which documents
/// them.
macro_rules! turn_request {
    ($($(#[$attribute:meta])* $term:ident: $kind:ident,)*) => {
        /// Adds a turn to a conversation.
        #[derive(Clone, Debug, Default, Deserialize, utoipa::ToSchema)]
        pub struct TurnRequest {
            /// A string, or `{id?, parts, extra?}` with `text`, `file`, `data` or `raw` parts.
            pub message: Option<Json>,
            /// A message that only the worker sees. Send it instead of `message`, in the same format. The turn is added at
            /// the head, and waits for all open turns.
            pub instruction: Option<Json>,
            /// JSON for the worker, such as a model's name.
            pub options: Option<Json>,
            /// Imported earlier messages, as `[{role, parts}]`. Allowed only if the turn has no previous turn.
            pub context: Option<Json>,
            /// An idempotency key for the turn. It is valid for the lifetime of the conversation.
            pub key: Option<String>,
            /// The turn to continue from, or `null` to start without history. Defaults to the conversation's head.
            #[serde(default, deserialize_with = "given")]
            #[schema(value_type = Option<TaskId>)]
            pub previous_task_id: Option<Option<TaskId>>,
            pub if_busy: Option<TurnBusyPolicy>,
            /// The capability that should answer. If the request sets neither `capability` nor
            /// `provider_agent_id`, both are taken from the previous turn.
            pub capability: Option<String>,
            /// The agent that should answer.
            pub provider_agent_id: Option<AgentId>,
            /// The same as the query parameter.
            pub external_client: Option<String>,
            /// The turn that a protocol endpoint's client regenerates or edits.
            #[serde(skip)]
            #[schema(ignore)]
            pub replaced: Option<TaskId>,
            /// Whether a backend forwarded this request from an end user's page.
            #[serde(skip)]
            #[schema(ignore)]
            pub is_forwarded: bool,
            /// For a posted turn, the app's options that the posting task has.
            #[serde(skip)]
            #[schema(ignore)]
            pub app_options: Option<Box<AppOptions>>,
            /// The warnings that a protocol endpoint has found for the new task.
            #[serde(skip)]
            #[schema(ignore)]
            pub warnings: Vec<TurnWarning>,
            /// This field is parsed only so that it can be rejected with a helpful error.
            #[schema(ignore)]
            input: Option<Json>,
            $(
                /// See the task field of the same name.
                $(#[$attribute])*
                pub $term: Option<$kind>,
            )*
        }

        impl TurnRequest {
            /// Builds the request for the turn's task, without its input.
            #[must_use]
            pub fn task(&self) -> TaskRequest {
                TaskRequest {
                    capability: self.capability.clone().unwrap_or_default(),
                    provider_agent_id: self.provider_agent_id,
                    external_client: self.external_client.clone(),
                    input: None,
                    key: None,
                    parent_task_id: None,
                    stream: None,
                    $($term: self.$term.clone(),)*
                }
            }

            /// Returns the name of the first task option that the request sets. The capability and
            /// the provider do not count as options.
            #[must_use]
            pub fn first_term(&self) -> Option<&'static str> {
                [$(self.$term.as_ref().map(|_| stringify!($term)),)*].into_iter().flatten().next()
            }
        }
    };
}

turn_request! {
    metadata: Json,
    tags: Tags,
    budget: MeterAmounts,
    if_spent: IfSpent,
    user_budget_max: MeterAmounts,
    max_price: Amount,
    price: Amount,
    /// This field is always rejected. An agreement pays for only one task, but a turn can cause
    /// further turns, each of which is a separate task.
    #[schema(ignore)]
    agreement_id: AgreementId,
    /// This field is always rejected. The `up_to` amount covers only one task, but a turn can cause
    /// further turns, each of which is a separate task.
    #[schema(ignore)]
    up_to: Amount,
    #[schema(value_type = Option<String>)]
    audience: Json,
    #[schema(value_type = Option<Vec<AgentId>>)]
    agents: Json,
    min_reputation: f64,
    #[schema(value_type = Option<Priority>)]
    priority: Json,
    delay_ms: i64,
    deadline_ms: i64,
    hard_deadline: bool,
    tries_max: i64,
    lease_ms: i64,
    quiet_ms: i64,
    review_ms: i64,
}

/// The input of a turn's task.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct TurnInput {
    /// The message's text parts, joined.
    pub text: String,
    pub message: Option<Json>,
    pub options: Option<Json>,
    pub context: Option<Json>,
}

/// Stops a conversation.
#[derive(Default, Deserialize, utoipa::ToSchema)]
#[schema(as = ConversationStop)]
pub struct ConversationStop {
    /// Whether to also cancel all open descendants, including those of completed turns and children.
    pub descendants: Option<bool>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct TurnMessage<P> {
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<String>,
    /// The author's role. It is set only on the messages of a context.
    #[serde(skip_serializing_if = "Option::is_none")]
    role: Option<String>,
    pub parts: Vec<P>,
    #[serde(skip_serializing_if = "Option::is_none")]
    extra: Option<Json>,
}

impl TurnMessage<StreamPart> {
    const fn from_parts(parts: Vec<StreamPart>) -> Self {
        Self {
            id: None,
            role: None,
            parts,
            extra: None,
        }
    }

    fn parse(json: &Json, path: &str, kinds: &[PartKind]) -> Result<Self, Refusal> {
        let prefix_field = |refusal: Refusal| refusal.nested_under(path);
        let TurnMessage::<Json> {
            id,
            role,
            parts,
            extra,
        } = parse_object(json.as_str()).map_err(prefix_field)?;
        if parts.len() > ITEMS_MAX {
            return Err(prefix_field(invalid_field(
                "parts",
                format!("must have at most {ITEMS_MAX} items"),
            )));
        }

        if id
            .as_ref()
            .is_some_and(|id| id.chars().count() > MESSAGE_ID_CHARS_MAX)
        {
            return Err(prefix_field(invalid_field(
                "id",
                format!("must have at most {MESSAGE_ID_CHARS_MAX} characters"),
            )));
        }

        let parse_part = |(index, part): (usize, &Json)| {
            let path = format!("{path}.parts[{index}]");
            let part = StreamPart::parse(part, &path, kinds)?;
            if part.kind == PartKind::Text && part.text.is_none() {
                return Err(Refusal::invalid("is missing").for_field(format!("{path}.text")));
            }
            Ok(part)
        };

        Ok(Self {
            id,
            role,
            extra,
            parts: parts
                .iter()
                .enumerate()
                .map(parse_part)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Keeps only the text parts of a context message that an end user sent. With other kinds of
    /// part, the user could forge a tool's result or an approval. Returns `None` if nothing
    /// remains, or if the role is not `user` or `assistant`.
    fn into_text_only(self) -> Option<Self> {
        let role = self
            .role
            .filter(|role| role == "user" || role == "assistant")?;
        let texts = self
            .parts
            .into_iter()
            .filter(|part| part.kind == PartKind::Text);
        let parts: Vec<StreamPart> = texts
            .filter_map(|part| part.text.map(StreamPart::from_text))
            .collect();
        (!parts.is_empty()).then(|| Self {
            id: self.id,
            role: Some(role),
            ..Self::from_parts(parts)
        })
    }
}

fn invalid_field(field: &'static str, message: impl Into<String>) -> Refusal {
    Refusal::field(ErrorCode::InvalidPayload, field, message)
}

fn parse_context(context: &Json, is_trusted: bool) -> Result<Option<Json>, Refusal> {
    let sent = context
        .parse::<Vec<Json>>()
        .ok()
        .filter(|messages| messages.len() <= ITEMS_MAX);
    let sent = sent.ok_or_else(|| {
        invalid_field(
            "context",
            format!("must be a list of at most {ITEMS_MAX} messages"),
        )
    })?;

    let mut messages = Vec::new();
    for (index, message) in sent.iter().enumerate() {
        let path = format!("context[{index}]");
        let message = TurnMessage::parse(message, &path, PartKind::ALL)?;
        if message.role.is_none() {
            return Err(Refusal::invalid("is missing").for_field(format!("{path}.role")));
        }

        let message = if is_trusted {
            Some(message)
        } else {
            message.into_text_only()
        };
        messages.extend(message.as_ref().map(Json::from_value));
    }

    Ok((!sent.is_empty()).then(|| Json::from_value(&messages)))
}

impl TurnRequest {
    #[must_use]
    pub fn from_message(message: Json, options: Option<Json>, context: Option<Json>) -> Self {
        Self {
            message: Some(message),
            options,
            context,
            ..Self::default()
        }
    }

    /// Fails if the `earlier` turn, which has the same key and message, has another target or other
    /// options than this request names.
    pub fn check_repeats(&self, earlier: &Task) -> Result<(), Refusal> {
        let has_other_capability = self
            .capability
            .as_ref()
            .is_some_and(|name| !name.trim().eq_ignore_ascii_case(earlier.capability.trim()));
        let has_other_provider = self
            .provider_agent_id
            .is_some_and(|provider| provider != earlier.provider);

        // An answer can replace a turn's options, and an edit can inherit some.
        let keeps_sent_options = self.previous_task_id.is_none()
            && earlier.server_part_count() == 0
            && !earlier.queue.is_erased;
        let has_other_options = keeps_sent_options
            && self.options.as_ref().is_some_and(|options| {
                let earlier_options = TurnInput::from_task(earlier).options;
                earlier_options.as_ref().map(fingerprint) != Some(fingerprint(options))
            });

        if has_other_capability || has_other_provider || has_other_options {
            let message = "is already in use for a turn with another target or other options. Use a \
                           new key for each new message";
            let refusal = Refusal::field(ErrorCode::IdempotencyMismatch, "key", message);
            return Err(refusal.with_detail("task_id", &earlier.id));
        }
        Ok(())
    }

    /// Validates the turn's own fields, and returns its input and its message's id. `is_trusted` is
    /// false for a request from an end user.
    pub fn validate(
        &self,
        is_trusted: bool,
        limits: &Limits,
    ) -> Result<(TurnInput, Option<String>), Refusal> {
        if self.input.is_some() {
            return Err(invalid_field(
                "input",
                "is not allowed in a conversation turn. Send `message` and `options` instead",
            ));
        }

        let limit = limit!(limits, idempotency_key_bytes_max);
        if self
            .key
            .as_ref()
            .is_some_and(|key| !(1..=limit.value).contains(&key.len()))
        {
            return Err(limit.invalid_length_error(ErrorCode::InvalidPayload, "key", "bytes"));
        }

        let (field, sent) = match &self.instruction {
            Some(_) => ("instruction", self.checked_instruction(is_trusted)?),
            None => ("message", self.message.as_ref()),
        };
        let sent = sent.ok_or_else(|| {
            invalid_field(
                field,
                "is missing. Send a string, or an object with `parts`",
            )
        })?;

        let message = match sent.parse::<String>() {
            Ok(text) => TurnMessage::from_parts(vec![StreamPart::from_text(text)]),
            Err(_) => TurnMessage {
                role: None,
                ..TurnMessage::parse(sent, field, PartKind::CLIENT_MESSAGE_KINDS)?
            },
        };
        if message
            .parts
            .iter()
            .all(|part| part.text.as_ref().is_some_and(String::is_empty))
        {
            return Err(invalid_field(field, "must not be empty"));
        }

        let context = self
            .context
            .as_ref()
            .map(|context| parse_context(context, is_trusted))
            .transpose()?;
        let input = TurnInput {
            options: self.options.clone(),
            context: context.flatten(),
            ..TurnInput::from_message(&message)
        };
        Ok((input, message.id))
    }

    /// Returns whether the context has system messages, files or tool results. Those are removed if
    /// an end user has sent the request.
    #[must_use]
    pub fn has_context_beyond_text(&self) -> bool {
        let messages: Vec<TurnMessage<StreamPart>> = self
            .context
            .as_ref()
            .and_then(|context| context.parse().ok())
            .unwrap_or_default();

        let is_content =
            |part: &StreamPart| matches!(part.kind, PartKind::File | PartKind::ToolResult);
        messages.iter().any(|message| {
            !matches!(message.role.as_deref(), Some("user" | "assistant"))
                || message.parts.iter().any(is_content)
        })
    }

    fn checked_instruction(&self, is_trusted: bool) -> Result<Option<&Json>, Refusal> {
        if !is_trusted {
            return Err(Refusal::field(
                ErrorCode::Forbidden,
                "instruction",
                "cannot be set by an end user",
            ));
        }

        if self.message.is_some() {
            return Err(invalid_field(
                "instruction",
                "cannot be combined with `message`. Send only one of the two fields",
            ));
        }

        if self.previous_task_id.is_some() || self.if_busy == Some(TurnBusyPolicy::Interrupt) {
            let field = if self.previous_task_id.is_some() {
                "previous_task_id"
            } else {
                "if_busy"
            };
            return Err(invalid_field(
                field,
                "cannot have this value when `instruction` is set. To replace or interrupt a turn, send \
                 `message` instead",
            ));
        }

        Ok(self.instruction.as_ref())
    }

    /// Returns the policy that applies if another turn is still open.
    #[must_use]
    pub fn busy_policy(&self) -> TurnBusyPolicy {
        match self.if_busy.unwrap_or_default() {
            TurnBusyPolicy::Queue if self.instruction.is_some() => TurnBusyPolicy::Wait,
            if_busy => if_busy,
        }
    }
}

impl TurnInput {
    fn from_message(message: &TurnMessage<StreamPart>) -> Self {
        let text = message
            .parts
            .iter()
            .filter_map(|part| part.text.as_deref())
            .collect();
        Self {
            text,
            message: Some(Json::from_value(message)),
            options: None,
            context: None,
        }
    }

    #[must_use]
    pub fn from_text(text: String) -> Self {
        Self::from_message(&TurnMessage::from_parts(vec![StreamPart::from_text(text)]))
    }

    /// Returns whether the OpenAI endpoint marked the message as a mere copy of the context's last
    /// message. This matters because the copied message may be a system message, which the end user
    /// must not see.
    pub(crate) fn repeats_context(&self) -> bool {
        let message = self
            .message
            .as_ref()
            .and_then(|message| message.parse::<TurnMessage<Json>>().ok());
        let extra = message.and_then(|message| message.extra?.parse::<serde_json::Value>().ok());
        extra.is_some_and(|extra| extra["openai"]["in_context"] == true)
    }

    /// Checks the size of the input. `text` is not counted, because it duplicates a part of the
    /// message.
    pub fn check_size(&self, field: &'static str, limits: &Limits) -> Result<(), Refusal> {
        let sent = Self {
            text: String::new(),
            message: self.message.clone(),
            options: self.options.clone(),
            context: self.context.clone(),
        };
        check_document(
            &Json::from_value(&sent),
            field,
            limit!(limits, task_document_bytes_max),
        )
    }

    /// Returns a turn's input. For any other task, converts the input to a message.
    #[must_use]
    pub fn from_task(task: &Task) -> Self {
        #[derive(Deserialize)]
        #[serde(deny_unknown_fields)]
        struct PlainMessage {
            text: Option<String>,
            options: Option<Json>,
            #[serde(default)]
            files: Vec<Json>,
        }

        if task.has_chat_input() {
            return task.input.parse().unwrap_or_default();
        }

        let files = listed_files(&task.input);
        let (first_part, options, files) = match parse_object(task.input.as_str()) {
            Ok(PlainMessage {
                text,
                options,
                files: raw_files,
            }) if raw_files.len() == files.len() && (text.is_some() || !files.is_empty()) => {
                (text.map(StreamPart::from_text), options, files)
            }
            // The input is not in a known format, so put all of it into one `data` part. Also add a
            // `file` part for each file that is stored on this server. Other files need no part of
            // their own, because the `data` part already has their content or URL.
            _ => {
                let stored_files = files
                    .into_iter()
                    .filter(|file| FileReference::from_part(file).is_some());
                (
                    StreamPart::from_document("input", &task.input),
                    None,
                    stored_files.collect(),
                )
            }
        };

        Self {
            options,
            ..Self::from_message(&TurnMessage::from_parts(
                first_part.into_iter().chain(files).collect(),
            ))
        }
    }
}

/// Returns the `file` parts in the `files` field of a task's input, which is where the libraries
/// attach files.
fn listed_files(input: &Json) -> Vec<StreamPart> {
    #[derive(Deserialize)]
    struct WithFiles {
        files: Vec<Json>,
    }
    let listed = parse_object(input.as_str())
        .map(|WithFiles { files }| files)
        .unwrap_or_default();
    let parse_file = |json: &Json| {
        let part = StreamPart::parse(json, "files", &[PartKind::File]).ok()?;
        // The permission check finds file references by their exact bytes, so it misses a reference
        // that is written with JSON escapes. Skip such a reference, because it was never checked.
        let is_checked = FileReference::from_part(&part)
            .is_none_or(|reference| files_in(json).contains(&reference.file));
        is_checked.then_some(part)
    };
    listed.iter().filter_map(parse_file).collect()
}

/// Changes a conversation. Omitted fields are unchanged.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct ConversationPatch {
    /// At most 200 characters.
    pub title: Option<LossyString>,
    /// The application's own JSON.
    pub metadata: Option<Json>,
    /// The turn that the next turn will follow. It cannot be changed while a turn is open.
    pub head_task_id: Option<TaskId>,
}

impl ConversationPatch {
    pub fn check(&self, limits: &Limits) -> Result<(), Refusal> {
        if self
            .title
            .as_ref()
            .is_some_and(|title| title.0.chars().count() > TITLE_CHARS_MAX)
        {
            return Err(invalid_field(
                "title",
                format!("must have at most {TITLE_CHARS_MAX} characters"),
            ));
        }

        let limit = limit!(limits, task_metadata_bytes_max);
        self.metadata
            .iter()
            .try_for_each(|metadata| check_document(metadata, "metadata", limit))
    }
}

pub const TITLE_CHARS_MAX: usize = 200;

#[cfg(test)]
mod tests;
