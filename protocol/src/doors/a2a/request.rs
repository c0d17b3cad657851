//! A client's JSON-RPC call.

use super::content::{in_camel_case, own_fields, read_part};
use super::error::{
    CONTENT_TYPE_NOT_SUPPORTED, Error, INVALID_REQUEST, METHOD_NOT_FOUND, NO_PUSH, UNSUPPORTED,
    VERSION_NOT_SUPPORTED,
};
use super::view::State;
use super::{A2A, VERSION};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::TaskId;
use crate::base::json::{Json, read_object};
use crate::base::time::Timestamp;
use crate::conversations::request::TurnRequest;
use crate::doors::history::{Message, text_or_data};
use crate::doors::object::{Object, as_text, invalid, object};
use crate::doors::questions::{answer, first_for, text_answer};
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::Task;
use crate::tasks::record::questions::{Answer, AnswersRequest, Question, QuestionKind, Respondent};

const PAGE_SIZE: usize = 50;
const PAGE_SIZE_MAX: usize = 100;

pub enum Call {
    Send(Box<SendCall>),
    Subscribe(String),
    Get {
        task: String,
        history_length: Option<usize>,
    },
    List(ListCall),
    Cancel(String),
}

/// When the reply to a message is complete.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Reply {
    AtOnce,
    AtEndOrWait,
    Streamed,
}

pub struct SendCall {
    pub task: Option<String>,
    pub context: Option<String>,
    pub reply: Reply,
    pub history_length: Option<usize>,
    pub options: Object,
    message: Message,
    sent: Object,
}

pub struct ListCall {
    pub context: Option<String>,
    pub state: Option<State>,
    pub changed_after: Option<Timestamp>,
    pub page_size: usize,
    pub after: Option<TaskId>,
    pub history_length: Option<usize>,
    pub with_artifacts: bool,
}

/// Reads a call. Also returns the call's id as the client wrote it, since an error has to repeat
/// that id too.
pub fn read(
    body: &[u8],
    content_type: &str,
    version: &str,
    depth_max: usize,
) -> (Json, Result<Call, Error>) {
    let envelope = Object::read(body, depth_max);
    let id = envelope
        .as_ref()
        .map(|envelope| envelope.json("id"))
        .ok()
        .filter(|id| !b"{[tf".contains(&id.as_bytes()[0]));

    let call = match envelope {
        _ if !content_type.is_empty() && !content_type.ends_with("json") => {
            Err(CONTENT_TYPE_NOT_SUPPORTED.saying("the Content-Type must be application/json"))
        }
        Err(refusal) if refusal.code == ErrorCode::MalformedRequest => Err(refusal.into()),
        _ if !version.is_empty() && !version.split('.').take(2).eq(VERSION.split('.')) => {
            Err(VERSION_NOT_SUPPORTED.saying("this server supports only A2A 1.0"))
        }
        Ok(envelope)
            if id.is_some()
                && envelope.text("jsonrpc") == "2.0"
                && envelope.string("method").is_some() =>
        {
            read_call(&envelope)
        }
        _ => Err(INVALID_REQUEST.saying("the body must be a single JSON-RPC 2.0 request")),
    };
    (id.unwrap_or_else(Json::null), call)
}

fn read_call(envelope: &Object) -> Result<Call, Error> {
    let params = in_camel_case(&envelope.optional("params")?.unwrap_or_default());
    Ok(match &*envelope.text("method") {
        "SendMessage" => Call::Send(Box::new(SendCall::read(&params, false)?)),
        "SendStreamingMessage" => Call::Send(Box::new(SendCall::read(&params, true)?)),
        "SubscribeToTask" => Call::Subscribe(params.required("id")?),
        "GetTask" => Call::Get {
            task: params.required("id")?,
            history_length: params.optional("historyLength")?,
        },
        "ListTasks" => Call::List(ListCall::read(&params)?),
        "CancelTask" => Call::Cancel(params.required("id")?),
        "GetExtendedAgentCard" => {
            return Err(UNSUPPORTED.saying("this agent has no extended agent card"));
        }
        method if method.contains("TaskPushNotificationConfig") => return Err(no_push()),
        _ => {
            return Err(
                METHOD_NOT_FOUND.saying("Method not found: this server supports only A2A 1.0")
            );
        }
    })
}

fn no_push() -> Error {
    NO_PUSH.saying(
        "push notifications are not supported: subscribe to the task, or use Muster's webhooks",
    )
}

/// Protobuf has an empty string for an absent one.
fn given(fields: &Object, name: &str) -> Result<Option<String>, Refusal> {
    Ok(fields
        .optional::<String>(name)?
        .filter(|text| !text.is_empty()))
}

impl SendCall {
    fn read(params: &Object, is_streamed: bool) -> Result<Self, Error> {
        let sent = in_camel_case(&params.required("message")?);
        let configuration = in_camel_case(&params.optional("configuration")?.unwrap_or_default());
        if configuration.has("taskPushNotificationConfig") {
            return Err(no_push());
        }

        let parts: Vec<Part> = sent
            .list("parts")?
            .iter()
            .map(|part| read_part(part, Object::default()))
            .collect::<Result<_, _>>()?;
        if parts.is_empty() {
            return Err(invalid("message.parts", "must not be empty").into());
        }

        let id =
            given(&sent, "messageId")?.ok_or_else(|| invalid("message.messageId", "is missing"))?;
        let extra = A2A.wrap(sent.without(&["messageId", "contextId", "taskId", "role", "parts"]));
        let reply = match configuration.optional("returnImmediately")? {
            _ if is_streamed => Reply::Streamed,
            Some(true) => Reply::AtOnce,
            _ => Reply::AtEndOrWait,
        };

        let for_worker = configuration.only(&["acceptedOutputModes"]).unless_empty();
        Ok(Self {
            task: given(&sent, "taskId")?,
            context: given(&sent, "contextId")?,
            reply,
            history_length: configuration.optional("historyLength")?,
            options: params
                .without(&["message", "configuration", "tenant"])
                .with("configuration", &for_worker),
            message: Message {
                id: Some(id),
                parts,
                extra,
                ..Message::default()
            },
            sent,
        })
    }

    #[must_use]
    pub fn turn(&self) -> TurnRequest {
        let mut request = self.message.turn(A2A.wrap(self.options.clone()), &[]);
        request.key.clone_from(&self.message.id);
        request
    }

    /// The message as the text of a steering message.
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

    /// Whether the same message has answered before. A retry of that message must not answer the
    /// next question too.
    #[must_use]
    pub fn is_repeated(&self, parts: &[Part]) -> bool {
        let mut answers = parts.iter().filter(|part| part.kind == PartKind::Answer);
        answers.any(|answer| A2A.extra(answer) == self.answer_extra())
    }

    fn answer_extra(&self) -> Object {
        self.sent
            .only(&["messageId", "parts", "metadata", "extensions"])
    }

    /// The message as answers. The list is empty if no question is open, and the message then
    /// steers.
    pub fn answers(
        &self,
        open: &[Question],
        respondent: Respondent,
    ) -> Result<Vec<Answer>, Refusal> {
        let data = || {
            self.message
                .parts
                .iter()
                .filter_map(|part| part.get("data"))
        };
        if let Some(listed) = data().find(|data| Object::of(Some(data)).has("answers")) {
            return Ok(read_object::<AnswersRequest>(listed.as_str())?.answers);
        }
        let Some(question) = first_for(open, respondent) else {
            return Ok(Vec::new());
        };

        // Google's ADK marks what the person has typed, and adds what other agents have said since.
        let is_typed = |part: &&Part| own_fields(part).object("metadata").is("is_user_input");
        let has_marks = self.message.parts.iter().any(|part| is_typed(&part));
        let text: String = self
            .message
            .parts
            .iter()
            .filter(|part| !has_marks || is_typed(part))
            .map(Part::text)
            .collect();

        let given = match data().next().filter(|_| text.is_empty()) {
            Some(data) => data_answer(question, &response_in(data, &self.message.parts)),
            None => typed_answer(question, &text),
        };
        Ok(vec![Answer {
            extra: A2A.wrap(self.answer_extra()),
            ..given
        }])
    }
}

/// The value in a response to one of ADK's function calls. Other data is returned as it is.
fn response_in(data: &Json, parts: &[Part]) -> Json {
    let is_response =
        |part: &Part| own_fields(part).object("metadata").text("adk_type") == "function_response";
    if !parts.iter().any(is_response) {
        return data.clone();
    }

    let call = Object::of(Some(data));
    let response = call.object("response");
    let result = response
        .get("result")
        .filter(|_| response.fields().count() == 1);
    result.cloned().unwrap_or_else(|| call.json("response"))
}

fn data_answer(question: &Question, data: &Json) -> Answer {
    if question.takes(data) {
        return answer(question, data);
    }

    let fields = Object::of(Some(data));
    match fields
        .get("approved")
        .or(fields.get("confirmed"))
        .and_then(|decision| decision.parse::<bool>().ok())
    {
        Some(is_approved) => Answer {
            reason: fields.string("reason"),
            ..answer(question, &is_approved)
        },
        None => text_answer(question, &as_text(data)),
    }
}

/// ADK sends a program's answer as text: an object as JSON, and a boolean as Python prints it.
fn typed_answer(question: &Question, text: &str) -> Answer {
    let is_approval = question.kind == QuestionKind::Approval;
    let wants_boolean = is_approval || Object::of(question.schema.as_ref()).kind() == "boolean";
    if let Some(decision) = text
        .trim()
        .to_ascii_lowercase()
        .parse::<bool>()
        .ok()
        .filter(|_| wants_boolean)
    {
        return answer(question, &decision);
    }

    match serde_json::from_str::<Json>(text) {
        Ok(data) if is_approval => data_answer(question, &data),
        _ => text_answer(question, text),
    }
}

impl ListCall {
    fn read(params: &Object) -> Result<Self, Refusal> {
        let page_size = params.optional("pageSize")?.unwrap_or(PAGE_SIZE);
        if !(1..=PAGE_SIZE_MAX).contains(&page_size) {
            return Err(invalid("pageSize", "must be from 1 to 100"));
        }

        // The JavaScript client sends `UNRECOGNIZED` if it is given no state.
        let state = params.get("status").filter(|state| {
            !["0", "\"TASK_STATE_UNSPECIFIED\"", "\"UNRECOGNIZED\""].contains(&state.as_str())
        });
        let changed_after = given(params, "statusTimestampAfter")?
            .map(|text| Timestamp::parse(&text))
            .transpose();
        let after = given(params, "pageToken")?
            .map(|token| token.parse())
            .transpose();
        Ok(Self {
            context: given(params, "contextId")?,
            state: state
                .map(|state| {
                    State::read(state).ok_or_else(|| invalid("status", "must be an A2A task state"))
                })
                .transpose()?,
            changed_after: changed_after
                .map_err(|_| invalid("statusTimestampAfter", "must be a time in ISO 8601"))?,
            page_size,
            after: after.map_err(|_| {
                invalid(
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
        self.state.is_none_or(|state| state == State::of(task))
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
