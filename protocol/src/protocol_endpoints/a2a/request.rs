//! Parses the JSON-RPC call of an A2A client.

use super::content::{parse_part, stored_part_fields, to_camel_case};
use super::error::{
    CONTENT_TYPE_NOT_SUPPORTED, INVALID_REQUEST, METHOD_NOT_FOUND, PUSH_NOT_SUPPORTED, RpcError,
    UNSUPPORTED, VERSION_NOT_SUPPORTED,
};
use super::view::A2aTaskState;
use super::{A2A, VERSION};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::{derive_id, hash};
use crate::base::ids::{ConversationId, TaskId};
use crate::base::json::{Json, parse_object};
use crate::base::time::Timestamp;
use crate::conversations::request::TurnRequest;
use crate::protocol_endpoints::history::{ChatMessage, text_or_data};
use crate::protocol_endpoints::object::{Object, as_text, invalid_field_error, object};
use crate::protocol_endpoints::questions::{
    first_question_for, questions_for, text_answer, value_answer,
};
use crate::protocol_endpoints::target::TaskTarget;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::Task;
use crate::tasks::record::payment::RequestHash;
use crate::tasks::record::questions::{
    AnswersRequest, QuestionKind, Respondent, TaskAnswer, TaskQuestion,
};

const PAGE_SIZE: usize = 50;
const PAGE_SIZE_MAX: usize = 100;

pub enum A2aCall {
    Send(Box<SendCall>),
    Subscribe(String),
    Get {
        task: String,
        history_length: Option<usize>,
    },
    List(ListCall),
    Cancel(String),
}

/// When the server replies to a message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ReplyMode {
    /// As soon as the message is stored.
    Immediate,
    /// When the task has ended or waits for input.
    Blocking,
    /// With a stream of events.
    Streamed,
}

pub struct SendCall {
    pub task_id: Option<String>,
    pub context_id: Option<String>,
    pub reply_mode: ReplyMode,
    pub history_length: Option<usize>,
    pub options: Object,
    message: ChatMessage,
    /// The message as the client sent it.
    raw_message: Object,
}

pub struct ListCall {
    pub context_id: Option<String>,
    pub state: Option<A2aTaskState>,
    pub changed_after: Option<Timestamp>,
    pub page_size: usize,
    pub after: Option<TaskId>,
    pub history_length: Option<usize>,
    pub with_artifacts: bool,
}

/// Parses a JSON-RPC call. The call's id is returned separately, because an error response must
/// also contain the id.
pub fn parse_request(
    body: &[u8],
    content_type: &str,
    version: &str,
    depth_max: usize,
) -> (Json, Result<A2aCall, RpcError>) {
    let envelope = Object::parse_untrusted(body, depth_max);

    // A JSON-RPC id must not be an object, a list or a boolean. The first byte of the JSON text
    // reveals the type.
    let id = envelope
        .as_ref()
        .map(|envelope| envelope.json("id"))
        .ok()
        .filter(|id| !b"{[tf".contains(&id.as_bytes()[0]));

    let call = match envelope {
        _ if !content_type.is_empty() && !content_type.ends_with("json") => {
            Err(CONTENT_TYPE_NOT_SUPPORTED
                .with_message("the Content-Type must be application/json"))
        }
        Err(refusal) if refusal.code == ErrorCode::MalformedRequest => Err(refusal.into()),
        _ if !version.is_empty() && !version.split('.').take(2).eq(VERSION.split('.')) => {
            Err(VERSION_NOT_SUPPORTED.with_message("this server supports only A2A 1.0"))
        }
        Ok(envelope)
            if id.is_some()
                && envelope.text("jsonrpc") == "2.0"
                && envelope.string("method").is_some() =>
        {
            parse_call(&envelope)
        }
        _ => Err(INVALID_REQUEST.with_message("the body must be a single JSON-RPC 2.0 request")),
    };
    (id.unwrap_or_else(Json::null), call)
}

fn parse_call(envelope: &Object) -> Result<A2aCall, RpcError> {
    let params = to_camel_case(&envelope.optional("params")?.unwrap_or_default());
    Ok(match &*envelope.text("method") {
        "SendMessage" => A2aCall::Send(Box::new(SendCall::parse(&params, false)?)),
        "SendStreamingMessage" => A2aCall::Send(Box::new(SendCall::parse(&params, true)?)),
        "SubscribeToTask" => A2aCall::Subscribe(params.required("id")?),
        "GetTask" => A2aCall::Get {
            task: params.required("id")?,
            history_length: params.optional("historyLength")?,
        },
        "ListTasks" => A2aCall::List(ListCall::parse(&params)?),
        "CancelTask" => A2aCall::Cancel(params.required("id")?),
        "GetExtendedAgentCard" => {
            return Err(UNSUPPORTED.with_message("this agent has no extended agent card"));
        }
        method if method.contains("TaskPushNotificationConfig") => return Err(push_not_supported()),
        _ => {
            return Err(METHOD_NOT_FOUND
                .with_message("Method not found: this server supports only A2A 1.0"));
        }
    })
}

fn push_not_supported() -> RpcError {
    PUSH_NOT_SUPPORTED.with_message(
        "push notifications are not supported: subscribe to the task, or use Muster's webhooks",
    )
}

/// Returns a string field unless it is empty. Protobuf represents an absent string as an empty one.
fn non_empty_string(fields: &Object, name: &str) -> Result<Option<String>, Refusal> {
    Ok(fields
        .optional::<String>(name)?
        .filter(|text| !text.is_empty()))
}

impl SendCall {
    fn parse(params: &Object, is_streamed: bool) -> Result<Self, RpcError> {
        let raw_message = to_camel_case(&params.required("message")?);
        let configuration = to_camel_case(&params.optional("configuration")?.unwrap_or_default());
        if configuration.has("taskPushNotificationConfig") {
            return Err(push_not_supported());
        }

        let parts: Vec<StreamPart> = raw_message
            .list("parts")?
            .iter()
            .map(|part| parse_part(part, Object::default()))
            .collect::<Result<_, _>>()?;
        if parts.is_empty() {
            return Err(invalid_field_error("message.parts", "must not be empty").into());
        }

        let id = non_empty_string(&raw_message, "messageId")?
            .ok_or_else(|| invalid_field_error("message.messageId", "is missing"))?;
        let extra =
            A2A.wrap(raw_message.without(&["messageId", "contextId", "taskId", "role", "parts"]));
        let reply = match configuration.optional("returnImmediately")? {
            _ if is_streamed => ReplyMode::Streamed,
            Some(true) => ReplyMode::Immediate,
            _ => ReplyMode::Blocking,
        };

        let worker_configuration = configuration.only(&["acceptedOutputModes"]).unless_empty();
        Ok(Self {
            task_id: non_empty_string(&raw_message, "taskId")?,
            context_id: non_empty_string(&raw_message, "contextId")?,
            reply_mode: reply,
            history_length: configuration.optional("historyLength")?,
            options: params
                .without(&["message", "configuration", "tenant"])
                .with("configuration", &worker_configuration),
            message: ChatMessage {
                id: Some(id),
                parts,
                extra,
                ..ChatMessage::default()
            },
            raw_message,
        })
    }

    #[must_use]
    pub fn to_turn_request(&self) -> TurnRequest {
        let mut request = self
            .message
            .to_turn_request(A2A.wrap(self.options.clone()), &[]);
        request.key.clone_from(&self.message.id);
        request
    }

    /// Returns the context id for a message that names no context. A message that is resent with the
    /// same options gets the same id, and therefore finds its task.
    #[must_use]
    pub fn derived_context_id(&self, target: &TaskTarget) -> ConversationId {
        let target = match target {
            TaskTarget::Capability(capability) => capability.as_bytes(),
            TaskTarget::Agent(agent) => agent.as_bytes().as_slice(),
        };
        let message = Json::from_value(&self.message);
        let options = Json::from_value(&self.options);
        ConversationId::from_bytes(derive_id(&[target, message.as_bytes(), options.as_bytes()]))
    }

    /// Fails unless this message, which equals the one that created `earlier_task`, is certainly a
    /// resend. Scripts often send a constant id such as "1". Without a context, such a message may
    /// ask for new work, or come from another of the caller's users.
    pub fn check_is_resend(&self, earlier_task: TaskId) -> Result<(), Refusal> {
        if self.context_id.is_some() || uuid::Uuid::try_parse(self.message.id()).is_ok() {
            return Ok(());
        }

        Err(Refusal::invalid(format!(
            "a message with this `messageId` and content has already created the task {earlier_task}. \
             Read that task with GetTask, or send a new `messageId` to start another task. If \
             `messageId` is a UUID, a resent message returns its task"
        )))
    }

    /// Returns the key by which a task recognises a resent steering message.
    #[must_use]
    pub fn steering_key(&self) -> RequestHash {
        hash(&[A2A.0.as_bytes(), self.message.id().as_bytes()])
    }

    /// Returns the message as text, for steering a task that is already running.
    #[must_use]
    pub fn text(&self) -> String {
        self.message
            .parts
            .iter()
            .filter_map(text_or_data)
            .collect::<Vec<_>>()
            .join("\n")
    }

    #[must_use]
    pub fn has_files(&self) -> bool {
        self.message
            .parts
            .iter()
            .any(|part| part.kind == PartKind::File)
    }

    /// Returns whether this message is a retry of an answer that the task has already received.
    /// Without this check, the retry would be taken as the answer to the task's next question.
    #[must_use]
    pub fn is_repeated(&self, parts: &[StreamPart]) -> bool {
        let mut answers = parts.iter().filter(|part| part.kind == PartKind::Answer);
        answers.any(|answer| A2A.extra_fields(answer) == self.answer_extra())
    }

    fn answer_extra(&self) -> Object {
        self.raw_message
            .only(&["messageId", "parts", "metadata", "extensions"])
    }

    /// Converts the message into answers to the open questions. Returns an empty list if no
    /// question is open. The message is then a steering message, which is an extra instruction for
    /// the running task.
    pub fn answers(
        &self,
        open: &[TaskQuestion],
        respondent: Respondent,
    ) -> Result<Vec<TaskAnswer>, Refusal> {
        let data_values = || {
            self.message
                .parts
                .iter()
                .filter_map(|part| part.get("data"))
        };
        if let Some(listed) =
            data_values().find(|value| Object::from_json(Some(value)).has("answers"))
        {
            return Ok(parse_object::<AnswersRequest>(listed.as_str())?.answers);
        }
        let Some(question) = first_question_for(open, respondent) else {
            return Ok(Vec::new());
        };
        if questions_for(open, respondent).len() > 1 {
            return Err(Refusal::invalid(
                "the task is waiting for several answers. Send a data part whose `answers` field \
                 names each question by its id",
            ));
        }

        // Google's Agent Development Kit (ADK) marks the parts that the person typed. It also adds
        // unmarked parts that repeat what other agents have said. So if any part is marked, use
        // only the text of the marked parts.
        let is_typed = |part: &&StreamPart| {
            stored_part_fields(part)
                .object("metadata")
                .is_true("is_user_input")
        };
        let has_marks = self.message.parts.iter().any(|part| is_typed(&part));
        let text: String = self
            .message
            .parts
            .iter()
            .filter(|part| !has_marks || is_typed(part))
            .map(StreamPart::text)
            .collect();

        let parsed_answer = match data_values().next() {
            Some(data) if text.is_empty() => answer_from_data(
                question,
                &unwrap_function_response(data, &self.message.parts),
            ),
            _ => answer_from_text(question, &text),
        };
        Ok(vec![TaskAnswer {
            extra: A2A.wrap(self.answer_extra()),
            ..parsed_answer
        }])
    }
}

/// Extracts the answer from a function response of Google's Agent Development Kit (ADK), which
/// wraps the answer in a `response` field. Other data is returned unchanged.
fn unwrap_function_response(data: &Json, parts: &[StreamPart]) -> Json {
    let is_response = |part: &StreamPart| {
        stored_part_fields(part).object("metadata").text("adk_type") == "function_response"
    };
    if !parts.iter().any(is_response) {
        return data.clone();
    }

    let call = Object::from_json(Some(data));
    let response = call.object("response");
    match response.get("result") {
        Some(result) if response.fields().count() == 1 => result.clone(),
        _ => call.json("response"),
    }
}

fn answer_from_data(question: &TaskQuestion, data: &Json) -> TaskAnswer {
    if question.accepts_value(data) {
        return value_answer(question, data);
    }

    let fields = Object::from_json(Some(data));
    match fields
        .get("approved")
        .or(fields.get("confirmed"))
        .and_then(|decision| decision.parse::<bool>().ok())
    {
        Some(is_approved) => TaskAnswer {
            reason: fields.string("reason"),
            ..value_answer(question, &is_approved)
        },
        None => text_answer(question, &as_text(data)),
    }
}

/// Converts text into an answer. The text may encode another type of value: Google's Agent
/// Development Kit (ADK) sends an object as JSON text, and a boolean as `True` or `False`.
fn answer_from_text(question: &TaskQuestion, text: &str) -> TaskAnswer {
    let is_approval = question.kind == QuestionKind::Approval;
    let wants_boolean =
        is_approval || Object::from_json(question.schema.as_ref()).kind() == "boolean";
    if wants_boolean && let Ok(decision) = text.trim().to_ascii_lowercase().parse::<bool>() {
        return value_answer(question, &decision);
    }

    match serde_json::from_str::<Json>(text) {
        Ok(data) if is_approval => answer_from_data(question, &data),
        _ => text_answer(question, text),
    }
}

impl ListCall {
    fn parse(params: &Object) -> Result<Self, Refusal> {
        let page_size = params.optional("pageSize")?.unwrap_or(PAGE_SIZE);
        if !(1..=PAGE_SIZE_MAX).contains(&page_size) {
            return Err(invalid_field_error("pageSize", "must be from 1 to 100"));
        }

        // The JavaScript client sends `UNRECOGNIZED` if its caller has not specified a state.
        let state = params.get("status").filter(|state| {
            !["0", "\"TASK_STATE_UNSPECIFIED\"", "\"UNRECOGNIZED\""].contains(&state.as_str())
        });
        let changed_after = non_empty_string(params, "statusTimestampAfter")?
            .map(|text| Timestamp::parse(&text))
            .transpose();
        let after = non_empty_string(params, "pageToken")?
            .map(|token| token.parse())
            .transpose();

        Ok(Self {
            context_id: non_empty_string(params, "contextId")?,
            state: state
                .map(|state| {
                    A2aTaskState::from_json(state)
                        .ok_or_else(|| invalid_field_error("status", "must be an A2A task state"))
                })
                .transpose()?,
            changed_after: changed_after.map_err(|_| {
                invalid_field_error("statusTimestampAfter", "must be a time in ISO 8601")
            })?,
            page_size,
            after: after.map_err(|_| {
                invalid_field_error(
                    "pageToken",
                    "must be the `nextPageToken` from an earlier response",
                )
            })?,
            history_length: params.optional("historyLength")?,
            with_artifacts: params.optional("includeArtifacts")?.unwrap_or(false),
        })
    }

    #[must_use]
    pub fn matches(&self, task: &Task) -> bool {
        self.state
            .is_none_or(|state| state == A2aTaskState::for_task(task))
            && self
                .changed_after
                .is_none_or(|after| task.updated_at >= after)
    }

    #[must_use]
    pub fn page(&self, tasks: &[Object], total: u64, next: Option<TaskId>) -> Object {
        let token = next.map(|next| next.to_string()).unwrap_or_default();
        object! { "tasks": tasks, "nextPageToken": token, "pageSize": self.page_size, "totalSize": total }
    }
}

#[cfg(test)]
mod tests;
