//! A target as an MCP tool, and its tasks and questions in the form of MCP's Tasks extension.

mod typed;

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::Serialize;

use self::typed::TypedInput;
use super::follower::{INTERRUPTED, Output, failure};
use super::history::{Message, base64_in, data_part, text_or_data};
use super::object::{Object, as_text, object};
use super::questions::{answer, error_answer, prompts, text_answer};
use crate::base::error_code::Refusal;
use crate::base::idempotency::id_of;
use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::text::hex;
use crate::conversations::request::TurnRequest;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::questions::{Answer, Question, QuestionKind, Respondent};
use crate::tasks::record::{Task, TaskStatus};

const POLL_INTERVAL_MS: u32 = 1_000;
const INTERNAL_ERROR: i32 = -32_603;
/// Model providers take no longer name for a tool.
const NAME_CHARS_MAX: usize = 64;

/// Whether a JSON Schema is one that an elicitation may have: a flat object.
pub type IsForm = fn(&Json) -> bool;

/// A target with `_` for each character other than an ASCII letter, a digit or one of `kept`.
fn spelt(target: &str, kept: &str) -> String {
    let allowed = |letter: char| {
        if letter.is_ascii_alphanumeric() || kept.contains(letter) {
            letter
        } else {
            '_'
        }
    };
    target.chars().map(allowed).take(NAME_CHARS_MAX).collect()
}

/// OpenAI and Anthropic allow no dot in a tool's name.
#[must_use]
pub fn tool_name(target: &str) -> String {
    spelt(target, "-")
}

/// Each target once, with a name that no other has. Where names collide, a target that is its own
/// name keeps it, and the others end in a hash of their target, whatever their order.
fn named(targets: &[String]) -> Vec<(String, &str)> {
    let mut seen = HashSet::new();
    let distinct = targets
        .iter()
        .map(String::as_str)
        .filter(|target| seen.insert(*target));
    let mut named: Vec<(String, &str)> =
        distinct.map(|target| (tool_name(target), target)).collect();
    let mut uses = HashMap::<String, usize>::new();

    for (name, _) in &named {
        *uses.entry(name.clone()).or_default() += 1;
    }

    for (name, target) in &mut named {
        if uses[name.as_str()] > 1 && name.as_str() != *target {
            let suffix = format!("_{}", hex(&id_of(&[target.as_bytes()])[..4]));
            name.truncate(NAME_CHARS_MAX - suffix.len());
            name.push_str(&suffix);
        }
    }

    named
}

/// The target of a tool, by its listed name or by the one that earlier releases listed, which kept
/// dots.
#[must_use]
pub fn target_of<'a>(targets: &'a [String], name: &str) -> Option<&'a str> {
    let listed = named(targets)
        .into_iter()
        .find(|(listed, _)| listed == name)
        .map(|(_, target)| target);
    listed.or_else(|| {
        targets
            .iter()
            .map(String::as_str)
            .find(|target| spelt(target, "-.") == name)
    })
}

/// `schemas` has the inputs' schemas by target.
#[must_use]
pub fn tools(targets: &[String], schemas: &BTreeMap<&str, Json>) -> Vec<Object> {
    let typed = |target| schemas.get(target).map(TypedInput::of);
    named(targets)
        .iter()
        .map(|(name, target)| tool(name, target, typed(*target)))
        .collect()
}

fn tool(name: &str, target: &str, typed: Option<TypedInput>) -> Object {
    let string = |description: &str| object! { "type": "string", "description": description };
    let text = match typed {
        Some(_) => "Only with task_id: the answer to its question.",
        None => "What to ask or tell it. With task_id: the answer to its question.",
    };
    let properties = object! {
        "text": string(text),
        "conversation": string("A name of your choice, of letters, digits and - _ . Calls with the same name share their history."),
        "task_id": string("Only if an earlier result has asked for it: waits for that task again."),
    };

    let mut description = format!("Gives work to the agent \"{target}\" and returns its answer.");
    description.extend(
        typed
            .as_ref()
            .and_then(TypedInput::description)
            .map(|more| format!(" {more}")),
    );

    let schema = match typed {
        Some(typed) => typed.schema_with(properties),
        None => {
            object! { "type": "object", "properties": properties, "additionalProperties": true }
        }
    };
    object! { "name": name, "description": description, "inputSchema": schema }
}

pub struct Arguments {
    pub text: Option<String>,
    pub conversation: Option<String>,
    pub task: Option<String>,
    others: Object,
}

impl Arguments {
    pub fn read(sent: &Object) -> Result<Self, Refusal> {
        // Models fill in the arguments that they do not need.
        let given = |name| {
            sent.optional::<String>(name)
                .map(|text| text.filter(|text| !text.is_empty()))
        };
        let others = sent.filter(|name| !["text", "conversation", "task_id"].contains(&name));
        Ok(Self {
            text: given("text")?,
            conversation: given("conversation")?,
            task: given("task_id")?,
            others,
        })
    }

    #[must_use]
    pub fn turn(&self) -> TurnRequest {
        let others = (self.text.is_none() || !self.others.is_empty())
            .then(|| data_part("arguments", &self.others));
        let parts = self
            .text
            .clone()
            .map(Part::of_text)
            .into_iter()
            .chain(others)
            .collect();

        Message {
            parts,
            ..Message::default()
        }
        .turn(None, &[])
    }
}

/// The turn for a call of a tool whose input has this schema.
#[must_use]
pub fn typed_turn(sent: &Object, schema: &Json) -> TurnRequest {
    let parts = vec![data_part("input", &TypedInput::of(schema).input_in(sent))];
    Message {
        parts,
        ..Message::default()
    }
    .turn(None, &[])
}

fn text_result(text: &str, is_error: bool, files: impl IntoIterator<Item = Object>) -> Object {
    let content: Vec<Object> = [object! { "type": "text", "text": text }]
        .into_iter()
        .chain(files)
        .collect();
    object! { "resultType": "complete", "content": content, "isError": is_error }
}

/// A refusal as a tool's result, since a model does not see JSON-RPC errors.
#[must_use]
pub fn refused_call(refusal: &Refusal) -> Object {
    text_result(
        &format!("{}: {}", refusal.code.reason(), refusal.sentence()),
        true,
        [],
    )
}

/// The result of a call whose node cannot wait any longer.
#[must_use]
pub fn interrupted_call(task: TaskId) -> Object {
    text_result(
        &format!(
            "{INTERRUPTED}: the task is still running. Call this tool again with task_id \"{task}\" and no text."
        ),
        true,
        [],
    )
}

fn file(part: &Part) -> Option<Object> {
    let url = part
        .string("url")
        .filter(|_| part.kind == PartKind::File && part.is_own())?;
    let media_type = part.string("media_type")?;
    let name = part.string("name").unwrap_or_else(|| "file".into());
    Some(match (base64_in(&url), media_type.split('/').next()?) {
        (Some((_, data)), kind @ ("image" | "audio")) => {
            object! { "type": kind, "data": data, "mimeType": media_type }
        }
        (Some((_, data)), _) => {
            let uri = format!("muster:file/{}", part.seq.unwrap_or_default());
            object! { "type": "resource", "resource": object! { "uri": uri, "blob": data, "mimeType": media_type } }
        }
        _ => object! { "type": "resource_link", "uri": url, "name": name, "mimeType": media_type },
    })
}

/// The result of a call. While the task is open, the result tells the model how to go on.
#[must_use]
pub fn result(task: TaskId, output: &Output) -> Object {
    let again = format!("Call this tool again with task_id \"{task}\"");
    let open = output.questions();
    let text = match (output.ending(), open.first()) {
        (Some(ending), _) if ending.status != TaskStatus::Completed => {
            return text_result(&failure(ending).1, true, []);
        }
        (Some(_), _) => {
            let is_output = |part: &Part| {
                part.kind == PartKind::Data && part.string("name").as_deref() == Some("output")
            };
            let text: String = output
                .parts()
                .iter()
                .filter(|part| part.is_answer_text() || is_output(part))
                .filter_map(text_or_data)
                .collect();
            return text_result(&text, false, output.parts().iter().filter_map(file));
        }
        (None, None) => format!("The task is still running. {again} and no text to wait for it."),
        (None, Some(first)) => {
            let which = if open.len() > 1 {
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
                "{}\n\n{again} and the answer{which} as text.{hint}",
                prompts(&open, output.parts())
            )
        }
    };
    text_result(&text, false, [])
}

/// How a question's answer is asked for.
enum Form {
    Consent,
    /// By the question's own schema.
    Fields(Json),
    /// As the field `answer`, with the question's schema.
    Value(Json),
    /// As the string `answer`.
    Text,
}

fn with_answer(schema: &impl Serialize) -> Json {
    Json::of(
        &object! { "type": "object", "properties": object! { "answer": schema }, "required": ["answer"] },
    )
}

impl Form {
    fn of(question: &Question, is_form: IsForm) -> Self {
        match &question.schema {
            _ if question.kind == QuestionKind::Approval => Self::Consent,
            Some(schema) if is_form(schema) => Self::Fields(schema.clone()),
            Some(schema) if is_form(&with_answer(schema)) => Self::Value(with_answer(schema)),
            _ => Self::Text,
        }
    }
}

fn elicitation(question: &Question, parts: &[Part], is_form: IsForm) -> Object {
    let schema = match Form::of(question, is_form) {
        Form::Consent => Json::of(&object! { "type": "object", "properties": Object::default() }),
        Form::Fields(schema) | Form::Value(schema) => schema,
        Form::Text => {
            let description = question
                .schema
                .as_ref()
                .map(|schema| format!("JSON that fits {}", schema.as_str()));
            with_answer(&object! { "type": "string", "description": description })
        }
    };

    let message = prompts(std::slice::from_ref(question), parts);
    let params = object! { "mode": "form", "message": message, "requestedSchema": schema };
    object! { "method": "elicitation/create", "params": params }
}

/// The answer in the result of a question's elicitation.
pub fn elicited(
    question: &Question,
    response: &Object,
    is_form: IsForm,
) -> Result<Answer, Refusal> {
    let action: String = response.required("action")?;
    let content = response.object("content");
    Ok(match (Form::of(question, is_form), content.get("answer")) {
        (Form::Consent, _) => answer(question, &(action == "accept")),
        _ if action != "accept" => error_answer(question, &action),
        (Form::Value(_), Some(value)) => answer(question, value),
        (Form::Text, Some(value)) => text_answer(question, &as_text(value)),
        _ => answer(question, &content),
    })
}

/// The fields that every state of a task has.
#[must_use]
pub fn task_head(task: &Task) -> Object {
    let status = if task.questions().next().is_some() {
        "input_required"
    } else {
        "working"
    };
    let head = object! { "taskId": task.id, "status": status, "createdAt": task.created_at, "lastUpdatedAt": task.updated_at };
    head.with_nullable("ttlMs", None)
        .with("pollIntervalMs", &POLL_INTERVAL_MS)
}

/// Whether [`task`] needs the output: for the result, or to name the call that a question is about.
#[must_use]
pub fn needs_output(task: &Task) -> bool {
    task.status.is_final()
        || task
            .questions()
            .any(|question| question.prompt.is_none() && question.call.is_some())
}

/// The result of `tasks/get`.
#[must_use]
pub fn task(task: &Task, output: &Output, respondent: Respondent, is_form: IsForm) -> Object {
    let state = match output.ending() {
        Some(ending) if ending.status == TaskStatus::Cancelled => object! { "status": "cancelled" },
        Some(ending)
            if task
                .queue
                .as_ref()
                .is_some_and(|record| record.is_dead_letter) =>
        {
            let (kind, message) = failure(ending);
            let error = object! { "code": INTERNAL_ERROR, "message": message, "data": object! { "reason": kind } };
            object! { "status": "failed", "statusMessage": message, "error": error }
        }
        Some(_) => object! { "status": "completed", "result": result(task.id, output) },
        None => {
            let own = task
                .questions()
                .filter(|question| question.admits(respondent));
            match own
                .fold(Object::default(), |all, question| {
                    all.with(
                        &question.id,
                        &elicitation(question, output.parts(), is_form),
                    )
                })
                .unless_empty()
            {
                Some(requests) => object! { "inputRequests": requests },
                None => {
                    object! { "status": "working", "statusMessage": task.questions().next().map(|_| "It waits for the app's owner.") }
                }
            }
        }
    };
    state.or(task_head(task)).with("resultType", "complete")
}

#[cfg(test)]
mod tests;
