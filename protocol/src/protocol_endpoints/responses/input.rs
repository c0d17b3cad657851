//! Parses the `input` of a Responses API request into messages, one for each item.

use std::collections::HashSet;

use super::RESPONSES;
use super::ids::{APPROVAL_ID, CALL_ID, PROMPT_ID};
use super::rounds::QuestionFormat;
use crate::base::error_code::Refusal;
use crate::base::ids::{FileId, TaskId};
use crate::base::json::Json;
use crate::files::file::UNKNOWN_TYPE;
use crate::files::references::FileReference;
use crate::protocol_endpoints::history::{ChatMessage, file_part, inline_media_type};
use crate::protocol_endpoints::object::{Object, invalid_field_error};
use crate::protocol_endpoints::openai::OPENAI;
use crate::protocol_endpoints::relay::files::PDF;
use crate::streams::part::{PartKind, StreamPart};

/// The type prefixes of tools and items that only OpenAI's own service supports. If a request uses
/// one of them, the error message names it.
const OPENAI_ONLY_TYPES: &[&str] = &[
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
pub(super) fn unsupported_type(kind: &str, supported_types: &str) -> Refusal {
    let hint = OPENAI_ONLY_TYPES
        .iter()
        .find(|name| kind.starts_with(**name));
    let hint = hint
        .map(|name| format!(": {name} is not supported"))
        .unwrap_or_default();
    invalid_field_error("type", &format!("must be {supported_types}{hint}"))
}

/// Parses each object in a list field. An error includes the index of the object.
pub(super) fn parse_each<T>(
    parent: &Object,
    list: &str,
    parse_one: impl Fn(&Object) -> Result<T, Refusal>,
) -> Result<Vec<T>, Refusal> {
    let parse_at = |(index, item): (usize, &Object)| {
        parse_one(item).map_err(|refusal| {
            let field = refusal.field.clone().unwrap_or_default();
            refusal.for_field(format!("{list}[{index}].{field}"))
        })
    };
    parent
        .list(list)?
        .iter()
        .enumerate()
        .map(parse_at)
        .collect()
}

fn new_message(role: &str, parts: Vec<StreamPart>) -> ChatMessage {
    ChatMessage {
        role: role.into(),
        parts,
        ..ChatMessage::default()
    }
}

/// Parses the `input`. Tool results and approval responses become messages with the role `tool`.
pub(super) fn parse(body: &Object) -> Result<Vec<ChatMessage>, Refusal> {
    match body.string("input") {
        Some(text) => Ok(vec![new_message("user", vec![StreamPart::from_text(text)])]),
        None => parse_each(body, "input", parse_item),
    }
}

fn parse_item(item: &Object) -> Result<ChatMessage, Refusal> {
    Ok(match &*item.kind() {
        "" | "message" => parse_message(item)?,
        "function_call" => {
            let call = StreamPart::new(PartKind::ToolCall)
                .with("id", &item.required::<String>("call_id")?);
            let call = call
                .with("name", &item.required::<String>("name")?)
                .with("done", &true);
            new_message(
                "assistant",
                vec![call.with_text(item.required::<String>("arguments")?)],
            )
        }
        "function_call_output" => {
            let result = StreamPart::new(PartKind::ToolResult)
                .with("call", &item.required::<String>("call_id")?);
            new_message("tool", vec![result.with("output", &parse_output(item)?)])
        }
        "reasoning" => {
            let text = reasoning_text(item);
            let part =
                (!text.is_empty()).then(|| StreamPart::new(PartKind::Reasoning).with_text(text));
            new_message("assistant", part.into_iter().collect())
        }
        "mcp_approval_request" => ChatMessage {
            task: APPROVAL_ID.parse(&item.text("id")).map(|(task, _)| task),
            ..new_message("assistant", Vec::new())
        },
        "mcp_approval_response" => {
            let request: String = item.required("approval_request_id")?;
            let answer = StreamPart::new(PartKind::Answer).with("question", &request);
            let answer = answer.with("value", &item.required::<bool>("approve")?);
            new_message(
                "tool",
                vec![answer.with_some("reason", item.optional::<String>("reason")?)],
            )
        }
        other => {
            let supported_types = "message, reasoning, function_call, function_call_output, mcp_approval_request or mcp_approval_response";
            return Err(unsupported_type(other, supported_types));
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

fn parse_message(item: &Object) -> Result<ChatMessage, Refusal> {
    let role: String = item.required("role")?;
    if !matches!(role.as_str(), "user" | "assistant" | "system" | "developer") {
        return Err(invalid_field_error(
            "role",
            "must be `user`, `assistant`, `system` or `developer`",
        ));
    }

    let mut parts = match item.string("content") {
        Some(text) => vec![StreamPart::from_text(text)],
        None => parse_each(item, "content", parse_content)?,
    };
    if role == "assistant" {
        parts = parts
            .into_iter()
            .map(|part| RESPONSES.with_extra(part, item.only(&["phase"])))
            .collect();
    }

    let id = item
        .string("id")
        .filter(|id| role == "assistant" && PROMPT_ID.parse(id).is_some());
    Ok(ChatMessage {
        id,
        ..new_message(&role, parts)
    })
}

/// Parses a tool result. The result becomes text unless it contains images or files.
fn parse_output(item: &Object) -> Result<Json, Refusal> {
    if let Some(text) = item.string("output") {
        return Ok(Json::from_value(&text));
    }

    let content = match item.list("output") {
        Ok(content) if item.has("output") => content,
        _ => {
            return Err(invalid_field_error(
                "output",
                "must be a string, or a list of content parts",
            ));
        }
    };
    if content.iter().all(|piece| piece.kind() == "input_text") {
        return Ok(Json::from_value(
            &content
                .iter()
                .map(|piece| piece.text("text"))
                .collect::<String>(),
        ));
    }

    Ok(item.json("output"))
}

fn parse_content(content: &Object) -> Result<StreamPart, Refusal> {
    match content.required::<String>("type")?.as_str() {
        "input_text" | "output_text" | "text" => {
            Ok(StreamPart::from_text(content.required("text")?))
        }
        "refusal" => Ok(StreamPart::from_text(content.required("refusal")?)),
        "input_image" => {
            let url = file_reference(content)?.map_or_else(|| content.required("image_url"), Ok)?;
            let media_type = inline_media_type(&url).unwrap_or_else(|| "image/*".into());
            let detail = if content.text("detail") == "auto" {
                Object::default()
            } else {
                content.only(&["detail"])
            };
            Ok(OPENAI.with_extra(file_part(&url, Some(media_type), None), detail))
        }
        "input_file" => parse_file(content),
        _ => Err(invalid_field_error(
            "type",
            "must be `input_text`, `input_image`, `input_file`, `output_text` or `refusal`",
        )),
    }
}

fn parse_file(content: &Object) -> Result<StreamPart, Refusal> {
    let name = content.optional::<String>("filename")?;
    let is_pdf = |path: &str| path.to_ascii_lowercase().ends_with(".pdf");
    let address = file_reference(content)?.or(content.optional("file_url")?);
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
        inline_media_type(&url).or(guessed_type.map(str::to_owned)),
        name,
    ))
}

fn file_reference(content: &Object) -> Result<Option<String>, Refusal> {
    let Some(id) = content.optional::<String>("file_id")? else {
        return Ok(None);
    };

    let reference = id
        .parse::<FileId>()
        .ok()
        .map(FileReference::new)
        .or_else(|| FileReference::parse(&id));
    let unknown_file = || {
        invalid_field_error(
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
    pub form: QuestionFormat,
}

/// Returns the question that a tool result or an approval response answers.
pub(super) fn answered_question(message: &ChatMessage) -> Option<QuestionKey> {
    let part = message.parts.first()?;
    let ((task_id, index), form) = match part.kind {
        PartKind::ToolResult => (CALL_ID.parse(&part.string("call")?)?, QuestionFormat::Call),
        PartKind::Answer => (
            APPROVAL_ID.parse(&part.string("question")?)?,
            QuestionFormat::Approval,
        ),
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
pub(super) fn as_context(messages: &[ChatMessage]) -> Result<Vec<ChatMessage>, Refusal> {
    let mut call_ids = HashSet::new();
    let mut context: Vec<ChatMessage> = Vec::new();
    for (index, item) in messages.iter().enumerate() {
        let parts: Vec<StreamPart> = item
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
            return Err(invalid_field_error(
                &format!("input[{index}].call_id"),
                message,
            ));
        }

        let role = if item.role == "tool" {
            "assistant"
        } else {
            &item.role
        };
        match context.last_mut() {
            Some(last) if role == "assistant" && last.role == role => last.parts.extend(parts),
            _ if parts.is_empty() => {}
            _ => context.push(new_message(role, parts)),
        }
    }

    Ok(context)
}
