//! Parses the `input` of a Responses API request into messages, one for each item.

use std::collections::HashSet;

use super::RESPONSES;
use super::ids::{APPROVAL, CALL, PROMPT};
use super::rounds::Form;
use crate::base::error_code::Refusal;
use crate::base::ids::{FileId, TaskId};
use crate::base::json::Json;
use crate::doors::history::{Message, file_part, inline_type};
use crate::doors::object::{Object, invalid};
use crate::doors::openai::OPENAI;
use crate::doors::relay::files::PDF;
use crate::files::file::UNKNOWN_TYPE;
use crate::files::references::Reference;
use crate::streams::part::{Part, PartKind};

/// The type prefixes of tools and items that only OpenAI's own service supports. An error message
/// may name these.
const HOSTED: &[&str] = &[
    "apply_patch",
    "code_interpreter",
    "compaction",
    "computer",
    "custom",
    "file_search",
    "image_generation",
    "local_shell",
    "mcp",
    "namespace",
    "shell",
    "tool_search",
    "web_search",
];

/// Builds the error for an unsupported `type` of a tool or an item.
pub(super) fn unsupported(kind: &str, supported_types: &str) -> Refusal {
    let hint = HOSTED.iter().find(|name| kind.starts_with(**name));
    let hint = hint
        .map(|name| format!(": {name} is not supported"))
        .unwrap_or_default();
    invalid("type", &format!("must be {supported_types}{hint}"))
}

/// Parses each object in a list field. An error includes the index of the object.
pub(super) fn read_each<T>(
    parent: &Object,
    list: &str,
    parse_one: impl Fn(&Object) -> Result<T, Refusal>,
) -> Result<Vec<T>, Refusal> {
    let parse_at = |(index, item): (usize, &Object)| {
        parse_one(item).map_err(|refusal| {
            let field = refusal.field.clone().unwrap_or_default();
            refusal.named(format!("{list}[{index}].{field}"))
        })
    };
    parent
        .list(list)?
        .iter()
        .enumerate()
        .map(parse_at)
        .collect()
}

fn message(role: &str, parts: Vec<Part>) -> Message {
    Message {
        role: role.into(),
        parts,
        ..Message::default()
    }
}

/// Parses the `input`. Tool results and approval responses become messages with the role `tool`.
pub(super) fn read(body: &Object) -> Result<Vec<Message>, Refusal> {
    match body.string("input") {
        Some(text) => Ok(vec![message("user", vec![Part::of_text(text)])]),
        None => read_each(body, "input", read_item),
    }
}

fn read_item(item: &Object) -> Result<Message, Refusal> {
    Ok(match &*item.kind() {
        "" | "message" => read_message(item)?,
        "function_call" => {
            let call =
                Part::new(PartKind::ToolCall).with("id", &item.required::<String>("call_id")?);
            let call = call
                .with("name", &item.required::<String>("name")?)
                .with("done", &true);
            message(
                "assistant",
                vec![call.with_text(item.required::<String>("arguments")?)],
            )
        }
        "function_call_output" => {
            let result =
                Part::new(PartKind::ToolResult).with("call", &item.required::<String>("call_id")?);
            message("tool", vec![result.with("output", &read_output(item)?)])
        }
        "reasoning" => {
            let text = reasoning_text(item);
            let part = (!text.is_empty()).then(|| Part::new(PartKind::Reasoning).with_text(text));
            message("assistant", part.into_iter().collect())
        }
        "mcp_approval_request" => message("assistant", Vec::new()),
        "mcp_approval_response" => {
            let request: String = item.required("approval_request_id")?;
            let answer = Part::new(PartKind::Answer).with("question", &request);
            let answer = answer.with("value", &item.required::<bool>("approve")?);
            message(
                "tool",
                vec![answer.with_some("reason", item.optional::<String>("reason")?)],
            )
        }
        other => {
            let supported_types = "message, reasoning, function_call, function_call_output, mcp_approval_request or mcp_approval_response";
            return Err(unsupported(other, supported_types));
        }
    })
}

/// Returns a reasoning item's text, or its summary if it has no text.
pub(super) fn reasoning_text(item: &Object) -> String {
    let pieces = Some(item.objects("content")).filter(|content| !content.is_empty());
    let pieces = pieces.unwrap_or_else(|| item.objects("summary"));
    pieces
        .iter()
        .map(|piece| piece.text("text"))
        .collect::<Vec<_>>()
        .join("\n\n")
}

fn read_message(item: &Object) -> Result<Message, Refusal> {
    let role: String = item.required("role")?;
    if !matches!(role.as_str(), "user" | "assistant" | "system" | "developer") {
        return Err(invalid(
            "role",
            "must be `user`, `assistant`, `system` or `developer`",
        ));
    }

    let mut parts = match item.string("content") {
        Some(text) => vec![Part::of_text(text)],
        None => read_each(item, "content", read_content)?,
    };
    if role == "assistant" {
        parts = parts
            .into_iter()
            .map(|part| RESPONSES.with_extra(part, item.only(&["phase"])))
            .collect();
    }

    let id = item
        .string("id")
        .filter(|id| role == "assistant" && PROMPT.read(id).is_some());
    Ok(Message {
        id,
        ..message(&role, parts)
    })
}

/// Parses a tool result. The result becomes text unless it contains images or files.
fn read_output(item: &Object) -> Result<Json, Refusal> {
    if let Some(text) = item.string("output") {
        return Ok(Json::of(&text));
    }

    let content = match item.list("output") {
        Ok(content) if item.has("output") => content,
        _ => {
            return Err(invalid(
                "output",
                "must be a string, or a list of content parts",
            ));
        }
    };
    if content.iter().all(|piece| piece.kind() == "input_text") {
        return Ok(Json::of(
            &content
                .iter()
                .map(|piece| piece.text("text"))
                .collect::<String>(),
        ));
    }

    Ok(item.json("output"))
}

fn read_content(content: &Object) -> Result<Part, Refusal> {
    match content.required::<String>("type")?.as_str() {
        "input_text" | "output_text" | "text" => Ok(Part::of_text(content.required("text")?)),
        "refusal" => Ok(Part::of_text(content.required("refusal")?)),
        "input_image" => {
            let url = reference_in(content)?.map_or_else(|| content.required("image_url"), Ok)?;
            let media_type = inline_type(&url).unwrap_or_else(|| "image/*".into());
            let detail = if content.text("detail") == "auto" {
                Object::default()
            } else {
                content.only(&["detail"])
            };
            Ok(OPENAI.with_extra(file_part(&url, Some(media_type), None), detail))
        }
        "input_file" => read_file(content),
        _ => Err(invalid(
            "type",
            "must be `input_text`, `input_image`, `input_file`, `output_text` or `refusal`",
        )),
    }
}

fn read_file(content: &Object) -> Result<Part, Refusal> {
    let name = content.optional::<String>("filename")?;
    let is_pdf = |path: &str| path.to_ascii_lowercase().ends_with(".pdf");
    let address = reference_in(content)?.or(content.optional("file_url")?);
    let path = address
        .as_deref()
        .and_then(|url| url.split(['?', '#']).next());
    let guessed_type = name
        .as_deref()
        .into_iter()
        .chain(path)
        .any(is_pdf)
        .then_some(PDF);

    let url = match address {
        Some(url) => url,
        None => match content.required::<String>("file_data")? {
            // Plain base64 never contains a colon, so this is a URL.
            url if url.contains(':') => url,
            base64 => format!(
                "data:{};base64,{base64}",
                guessed_type.unwrap_or(UNKNOWN_TYPE)
            ),
        },
    };
    Ok(file_part(
        &url,
        inline_type(&url).or(guessed_type.map(str::to_owned)),
        name,
    ))
}

fn reference_in(content: &Object) -> Result<Option<String>, Refusal> {
    let Some(id) = content.optional::<String>("file_id")? else {
        return Ok(None);
    };

    let reference = id
        .parse::<FileId>()
        .ok()
        .map(Reference::to)
        .or_else(|| Reference::parse(&id));
    let unknown_file = || {
        invalid(
            "file_id",
            "must be the id of a file from POST /api/v1/files",
        )
    };
    Ok(Some(reference.ok_or_else(unknown_file)?.to_string()))
}

/// Identifies one of a task's questions, as encoded in the id of its output item.
#[derive(Clone, Copy)]
pub(super) struct QuestionKey {
    pub task_id: TaskId,
    /// The position among all of the task's questions.
    pub index: usize,
    pub form: Form,
}

/// Returns the question that a tool result or an approval response answers.
pub(super) fn answered_by(message: &Message) -> Option<QuestionKey> {
    let part = message.parts.first()?;
    let ((task_id, index), form) = match part.kind {
        PartKind::ToolResult => (CALL.read(&part.string("call")?)?, Form::Call),
        PartKind::Answer => (APPROVAL.read(&part.string("question")?)?, Form::Approval),
        _ => return None,
    };
    Some(QuestionKey {
        task_id,
        index,
        form,
    })
}

/// Converts messages into a turn's context. In a context, everything that the assistant did between
/// two user messages is a single message.
pub(super) fn as_context(messages: &[Message]) -> Result<Vec<Message>, Refusal> {
    let mut call_ids = HashSet::new();
    let mut context: Vec<Message> = Vec::new();
    for (index, item) in messages.iter().enumerate() {
        let parts: Vec<Part> = item
            .parts
            .iter()
            .filter(|part| part.kind != PartKind::Answer)
            .cloned()
            .collect();

        call_ids.extend(parts.iter().filter_map(|part| part.string("id")));
        if parts
            .iter()
            .filter_map(|part| part.string("call"))
            .any(|call| !call_ids.contains(&call))
        {
            let message =
                "must match an earlier `function_call` in `input` or in the previous response";
            return Err(invalid(&format!("input[{index}].call_id"), message));
        }

        let role = if item.role == "tool" {
            "assistant"
        } else {
            &item.role
        };
        match context.last_mut() {
            Some(last) if role == "assistant" && last.role == role => last.parts.extend(parts),
            _ if parts.is_empty() => {}
            _ => context.push(message(role, parts)),
        }
    }

    Ok(context)
}
