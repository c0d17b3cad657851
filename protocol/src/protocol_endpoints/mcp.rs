//! Presents a target (a capability or an agent) as an MCP tool.
//!
//! Calling the tool creates a task. This module also formats tasks and their questions for MCP's
//! Tasks extension, in which a question to the user is called an *elicitation*.

mod typed;

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Serialize;

use self::typed::TypedInput;
use super::follower::{INTERRUPTED, TaskOutput, error_type_and_message};
use super::history::{ChatMessage, data_part, split_base64_url};
use super::object::{Object, as_text, object};
use super::questions::{
    WAITS_FOR_OWNER, describe_questions, differs_from_stored, error_answer, questions_for,
    questions_in, stored_answers, text_answer, value_answer,
};
use super::result::{answer_text, is_result_part};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::idempotency::derive_id;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::text::hex;
use crate::conversations::request::TurnRequest;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::questions::{QuestionKind, Respondent, TaskAnswer, TaskQuestion};
use crate::tasks::record::{Task, TaskStatus};

const POLL_INTERVAL_MS: u32 = 1_000;
const INTERNAL_ERROR: i32 = -32_603;
/// The longest tool name that model providers accept.
const NAME_CHARS_MAX: usize = 64;
/// The argument that names the question that `text` answers. Without it, a repeated call would answer
/// the task's next question. The name is long so that no typed input has such a field.
const QUESTION_ARGUMENT: &str = "task_question_id";

/// Checks whether a JSON Schema is allowed in an elicitation form. MCP allows only flat objects.
pub type FormSchemaCheck = fn(&Json) -> bool;

/// Returns the tool name for a target. Every character except ASCII letters, digits and `-` becomes
/// `_`. That includes dots, because OpenAI and Anthropic reject them.
#[must_use]
pub fn tool_name(target: &str) -> String {
    let sanitize = |letter: char| {
        if letter.is_ascii_alphanumeric() || letter == '-' {
            letter
        } else {
            '_'
        }
    };
    target.chars().map(sanitize).take(NAME_CHARS_MAX).collect()
}

/// Returns a unique tool name for each distinct target, as pairs of name and target.
///
/// Two targets can map to the same name, such as `a.b` and `a_b`. The target that needed no change
/// (`a_b`) keeps the name. The other gets a hash as a suffix. The hash is computed from the target,
/// so the names do not depend on the order of `targets`.
fn unique_tool_names(targets: &[String]) -> Vec<(String, &str)> {
    let mut seen = HashSet::new();
    let distinct = targets
        .iter()
        .map(String::as_str)
        .filter(|target| seen.insert(*target));
    let mut tool_names: Vec<(String, &str)> =
        distinct.map(|target| (tool_name(target), target)).collect();
    let mut name_counts = HashMap::<String, usize>::new();

    for (name, _) in &tool_names {
        *name_counts.entry(name.clone()).or_default() += 1;
    }

    for (name, target) in &mut tool_names {
        if name_counts[name.as_str()] > 1 && name.as_str() != *target {
            let suffix = format!("_{}", hex(&derive_id(&[target.as_bytes()])[..4]));
            name.truncate(NAME_CHARS_MAX - suffix.len());
            name.push_str(&suffix);
        }
    }

    tool_names
}

/// Finds the target for a tool name.
#[must_use]
pub fn target_of<'a>(targets: &'a [String], name: &str) -> Option<&'a str> {
    unique_tool_names(targets)
        .into_iter()
        .find(|(listed, _)| listed == name)
        .map(|(_, target)| target)
}

/// Returns the tool definitions for `tools/list`. `schemas` maps targets to their input schemas.
#[must_use]
pub fn tools(targets: &[String], schemas: &BTreeMap<&str, Json>) -> Vec<Object> {
    let typed = |target| schemas.get(target).map(TypedInput::from_schema);
    unique_tool_names(targets)
        .iter()
        .map(|(name, target)| tool(name, target, typed(*target)))
        .collect()
}

fn tool(name: &str, target: &str, typed_input: Option<TypedInput>) -> Object {
    let string_property =
        |description: &str| object! { "type": "string", "description": description };
    let text_description = match typed_input {
        Some(_) => "Only with task_id: the answer to its question.",
        None => "What to ask or tell it. With task_id: the answer to its question.",
    };
    let properties = object! {
        "text": string_property(text_description),
        "conversation": string_property("A name of your choice, of letters, digits and - _ . Calls with the same name share their history."),
        "task_id": string_property("Only if an earlier result has asked for it: waits for that task again."),
    }
    .with(QUESTION_ARGUMENT, &string_property("Only if an earlier result has asked for it: the question that text answers."));

    let mut description = format!("Gives work to the agent \"{target}\" and returns its answer.");
    if let Some(input_description) = typed_input.as_ref().and_then(TypedInput::description) {
        description.push(' ');
        description.push_str(&input_description);
    }

    let schema = match typed_input {
        Some(typed_input) => typed_input.tool_schema(properties),
        None => {
            object! { "type": "object", "properties": properties, "additionalProperties": true }
        }
    };
    object! { "name": name, "description": description, "inputSchema": schema }
}

pub struct ToolCallArguments {
    pub text: Option<String>,
    pub conversation: Option<String>,
    pub task_id: Option<String>,
    pub question_id: Option<String>,
    other_arguments: Object,
}

impl ToolCallArguments {
    pub fn parse(arguments: &Object) -> Result<Self, Refusal> {
        // An empty string counts as absent, because models often send empty values for arguments
        // that they do not need.
        let non_empty_string = |name| {
            arguments
                .optional::<String>(name)
                .map(|text| text.filter(|text| !text.is_empty()))
        };
        let others = arguments
            .filter(|name| !["text", "conversation", "task_id", QUESTION_ARGUMENT].contains(&name));

        Ok(Self {
            text: non_empty_string("text")?,
            conversation: non_empty_string("conversation")?,
            task_id: non_empty_string("task_id")?,
            question_id: non_empty_string(QUESTION_ARGUMENT)?,
            other_arguments: others,
        })
    }

    /// Fails if the text could be meant for another of the task's questions than `open_id`, for
    /// example because the client has resent an earlier answer.
    pub fn check_names_question(&self, task: &Task, open_id: &str) -> Result<(), Refusal> {
        let waits = &task.queue.waits;
        let has_asked_several = task.open_questions().count() > 1
            || waits.has_stored_answers
            || !waits.answer_fingerprints.is_empty();
        if self.text.is_none() || self.question_id.is_some() || !has_asked_several {
            return Ok(());
        }

        Err(Refusal::invalid(format!(
            "the task has asked more than one question, so an answer needs {QUESTION_ARGUMENT}. Call \
             this tool with no text to read the open question, whose id is {}",
            Json::from_value(open_id).as_str()
        )))
    }

    #[must_use]
    pub fn to_turn_request(&self) -> TurnRequest {
        let needs_data_part = self.text.is_none() || !self.other_arguments.is_empty();
        let others = needs_data_part.then(|| data_part("arguments", &self.other_arguments));
        let parts = self
            .text
            .clone()
            .map(StreamPart::from_text)
            .into_iter()
            .chain(others)
            .collect();

        ChatMessage {
            parts,
            ..ChatMessage::default()
        }
        .to_turn_request(None, &[])
    }
}

/// Builds the turn request for a call of a tool that has an input schema.
#[must_use]
pub fn typed_turn_request(arguments: &Object, schema: &Json) -> TurnRequest {
    let parts = vec![data_part(
        "input",
        &TypedInput::from_schema(schema).extract_input(arguments),
    )];
    ChatMessage {
        parts,
        ..ChatMessage::default()
    }
    .to_turn_request(None, &[])
}

fn text_result(text: &str, is_error: bool, files: impl IntoIterator<Item = Object>) -> Object {
    let content: Vec<Object> = [object! { "type": "text", "text": text }]
        .into_iter()
        .chain(files)
        .collect();
    object! { "resultType": "complete", "content": content, "isError": is_error }
}

/// Formats an API error as a tool result, because a model does not see JSON-RPC errors.
#[must_use]
pub fn error_result(refusal: &Refusal) -> Object {
    text_result(
        &format!(
            "{}: {}",
            refusal.code.reason(),
            refusal.message_or_default()
        ),
        true,
        [],
    )
}

/// Returns the tool result to send when this node has to stop waiting for the task. The task itself
/// keeps running.
#[must_use]
pub fn interrupted_result(task: TaskId) -> Object {
    text_result(
        &format!(
            "{INTERRUPTED}: the task is still running. Call this tool again with task_id \"{task}\" and no text."
        ),
        true,
        [],
    )
}

fn file_content(part: &StreamPart) -> Option<Object> {
    if part.kind != PartKind::File || !part.is_own() {
        return None;
    }

    let url = part.string("url")?;
    let media_type = part.string("media_type")?;
    let name = part.string("name").unwrap_or_else(|| "file".into());

    Some(
        match (split_base64_url(&url), media_type.split('/').next()?) {
            (Some((_, data)), kind @ ("image" | "audio")) => {
                object! { "type": kind, "data": data, "mimeType": media_type }
            }
            (Some((_, data)), _) => {
                let uri = format!("muster:file/{}", part.seq.unwrap_or_default());
                object! { "type": "resource", "resource": object! { "uri": uri, "blob": data, "mimeType": media_type } }
            }
            _ => {
                object! { "type": "resource_link", "uri": url, "name": name, "mimeType": media_type }
            }
        },
    )
}

/// Returns the tool result of a completed task. The handler's result is sent as text too, because
/// many clients show a model only the `content`.
fn completed_result(parts: &[StreamPart]) -> Object {
    let text = answer_text(parts);
    let files = parts.iter().filter_map(file_content);
    let result_part = parts.iter().rfind(|part| is_result_part(part));
    let Some(result) = result_part.and_then(|part| part.get("data")) else {
        return text_result(&text, false, files);
    };

    let tool_result = if text.is_empty() {
        text_result(&as_text(result), false, files)
    } else {
        let result_as_text = object! { "type": "text", "text": as_text(result) };
        text_result(&text, false, [result_as_text].into_iter().chain(files))
    };

    // Structured content must be an object.
    if result.as_str().starts_with('{') {
        tool_result.with("structuredContent", result)
    } else {
        tool_result.with("structuredContent", &object! { "result": result })
    }
}

/// Returns the result of a tool call. If the task is still open, the result tells the model how to
/// continue.
#[must_use]
pub fn call_result(task_id: TaskId, output: &TaskOutput, respondent: Respondent) -> Object {
    let call_again = format!("Call this tool again with task_id \"{task_id}\"");
    let all_questions = output.open_questions();
    let open_questions = questions_for(&all_questions, respondent);

    let text = match (output.ending(), open_questions.first()) {
        (Some(ending), _) if ending.status != TaskStatus::Completed => {
            return text_result(&error_type_and_message(ending).1, true, []);
        }
        (Some(_), _) => return completed_result(output.parts()),
        (None, None) if !all_questions.is_empty() => {
            format!("{WAITS_FOR_OWNER} {call_again} and no text later.")
        }
        (None, None) => {
            format!("The task is still running. {call_again} and no text to wait for it.")
        }
        (None, Some(first)) => {
            let which = if open_questions.len() > 1 {
                " to the first question"
            } else {
                ""
            };
            let hint = if first.kind == QuestionKind::Approval {
                " Only \"yes\" approves."
            } else {
                ""
            };

            format!(
                "{}\n\n{call_again} and the answer{which} as text.{hint} Also pass {QUESTION_ARGUMENT} {}.",
                describe_questions(&open_questions, output.parts()),
                Json::from_value(&first.id).as_str()
            )
        }
    };
    text_result(&text, false, [])
}

/// Adds a note to the result of a call whose `text` has answered no question.
#[must_use]
pub fn with_ignored_text_note(result: Object) -> Object {
    let note = "Note: the text of this call had no effect, because the task was not waiting for that answer.";
    with_note(result, note)
}

/// Tells the client that its call has taken over the task of an earlier call.
#[must_use]
pub fn with_earlier_call_note(result: Object) -> Object {
    let note = "Note: an identical call was interrupted earlier. This call continued its task, and did not start another.";
    with_note(result, note)
}

fn with_note(result: Object, note: &str) -> Object {
    let mut content = result.objects("content");
    content.push(object! { "type": "text", "text": note });
    result.with("content", &content)
}

/// Fails if `find_answer` has an answer to a question that the task's output answers differently.
pub fn check_no_late_answer(
    parts: &[StreamPart],
    find_answer: impl Fn(&TaskQuestion) -> Option<TaskAnswer>,
) -> Result<(), Refusal> {
    let stored = stored_answers(parts);
    for question in parts.iter().flat_map(questions_in) {
        if let Some(stored) = stored.get(&question.id)
            && let Some(answer) = find_answer(&question)
            && differs_from_stored(&question, &answer, stored)
        {
            let message = format!(
                "the question \"{}\" already has a different answer, so this response to it has no effect",
                question.id
            );
            return Err(Refusal::with_message(ErrorCode::AlreadyAnswered, message));
        }
    }

    Ok(())
}

/// How an elicitation form asks for the answer to a question.
enum ElicitationForm {
    /// The form has no fields. Accepting the form approves the request.
    Consent,
    /// The form uses the question's own schema.
    Fields(Json),
    /// The form has one field, `answer`, which has the question's schema.
    Value(Json),
    /// The form has one string field, `answer`.
    Text,
}

fn answer_field_schema(schema: &impl Serialize) -> Json {
    Json::from_value(
        &object! { "type": "object", "properties": object! { "answer": schema }, "required": ["answer"] },
    )
}

impl ElicitationForm {
    fn for_question(question: &TaskQuestion, is_form_schema: FormSchemaCheck) -> Self {
        match &question.schema {
            _ if question.kind == QuestionKind::Approval => Self::Consent,
            Some(schema) if is_form_schema(schema) => Self::Fields(schema.clone()),
            Some(schema) if is_form_schema(&answer_field_schema(schema)) => {
                Self::Value(answer_field_schema(schema))
            }
            _ => Self::Text,
        }
    }
}

fn elicitation(
    question: &TaskQuestion,
    parts: &[StreamPart],
    is_form_schema: FormSchemaCheck,
) -> Object {
    let schema = match ElicitationForm::for_question(question, is_form_schema) {
        ElicitationForm::Consent => {
            Json::from_value(&object! { "type": "object", "properties": Object::default() })
        }
        ElicitationForm::Fields(schema) | ElicitationForm::Value(schema) => schema,
        ElicitationForm::Text => {
            let description = question
                .schema
                .as_ref()
                .map(|schema| format!("JSON that fits {}", schema.as_str()));
            answer_field_schema(&object! { "type": "string", "description": description })
        }
    };

    let message = describe_questions(std::slice::from_ref(question), parts);
    let params = object! { "mode": "form", "message": message, "requestedSchema": schema };
    object! { "method": "elicitation/create", "params": params }
}

/// Converts the client's response to an elicitation into the answer to the question.
pub fn parse_elicitation_response(
    question: &TaskQuestion,
    response: &Object,
    is_form_schema: FormSchemaCheck,
) -> Result<TaskAnswer, Refusal> {
    let action: String = response.required("action")?;
    let content = response.object("content");
    Ok(
        match (
            ElicitationForm::for_question(question, is_form_schema),
            content.get("answer"),
        ) {
            (ElicitationForm::Consent, _) => value_answer(question, &(action == "accept")),
            _ if action != "accept" => error_answer(question, &action),
            (ElicitationForm::Value(_), Some(value)) => value_answer(question, value),
            (ElicitationForm::Text, Some(value)) => text_answer(question, &as_text(value)),
            _ => value_answer(question, &content),
        },
    )
}

/// Returns the fields that an MCP task has in every state.
#[must_use]
pub fn common_task_fields(task: &Task) -> Object {
    let status = if task.open_questions().next().is_some() {
        "input_required"
    } else {
        "working"
    };
    let head = object! { "taskId": task.id, "status": status, "createdAt": task.created_at, "lastUpdatedAt": task.updated_at };
    head.with_nullable("ttlMs", None)
        .with("pollIntervalMs", &POLL_INTERVAL_MS)
}

/// Returns whether [`task_state`] needs the task's output. It needs the output to build the result
/// of an ended task, or to describe the tool call that a question is about.
#[must_use]
pub fn needs_output(task: &Task) -> bool {
    task.status.is_final()
        || task
            .open_questions()
            .any(|question| question.prompt.is_none() && question.call.is_some())
}

/// Returns the result of `tasks/get`.
#[must_use]
pub fn task_state(
    task: &Task,
    output: &TaskOutput,
    respondent: Respondent,
    is_form_schema: FormSchemaCheck,
) -> Object {
    let state = match output.ending() {
        Some(ending) if ending.status == TaskStatus::Cancelled => object! { "status": "cancelled" },
        // A task that ran out of attempts or passed its deadline is called a dead letter. Only such
        // a task is reported as `failed`. Any other failed task is reported as `completed`, with
        // `isError` in its tool result.
        Some(ending) if task.queue.is_dead_letter => {
            let (kind, message) = error_type_and_message(ending);
            let error = object! { "code": INTERNAL_ERROR, "message": message, "data": object! { "reason": kind } };
            object! { "status": "failed", "statusMessage": message, "error": error }
        }
        Some(_) => {
            object! { "status": "completed", "result": call_result(task.id, output, respondent) }
        }
        None => {
            let mut requests = Object::default();
            for question in task.open_questions() {
                if question.is_answerable_by(respondent) {
                    requests.set(
                        &question.id,
                        &elicitation(question, output.parts(), is_form_schema),
                    );
                }
            }

            if requests.is_empty() {
                let question_note = task
                    .open_questions()
                    .next()
                    .map(|_| "It waits for the app's owner.");
                let hold_note = task
                    .current_hold()
                    .map(|_| "It is held, and may continue later.");
                object! { "status": "working", "statusMessage": question_note.or(hold_note) }
            } else {
                object! { "inputRequests": requests }
            }
        }
    };

    state
        .with_defaults(common_task_fields(task))
        .with("resultType", "complete")
}

#[cfg(test)]
mod tests;
