//! Reads a request's `input` as messages, one for each item.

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

/// How the types of the tools and items begin that only OpenAI's own service has. A refusal names
/// these.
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

/// The refusal of a tool's or an item's `type`.
pub(super) fn unsupported(kind: &str, served: &str) -> Refusal {
    let named = HOSTED.iter().find(|name| kind.starts_with(**name));
    let named = named
        .map(|name| format!(": {name} is not supported"))
        .unwrap_or_default();
    invalid("type", &format!("must be {served}{named}"))
}

/// Reads each object of a list. A refusal names the object's place.
pub(super) fn read_each<T>(
    parent: &Object,
    list: &str,
    read: impl Fn(&Object) -> Result<T, Refusal>,
) -> Result<Vec<T>, Refusal> {
    let read_at = |(place, each): (usize, &Object)| {
        read(each).map_err(|refusal| {
            let field = refusal.field.clone().unwrap_or_default();
            refusal.named(format!("{list}[{place}].{field}"))
        })
    };
    parent.list(list)?.iter().enumerate().map(read_at).collect()
}

fn message(role: &str, parts: Vec<Part>) -> Message {
    Message {
        role: role.into(),
        parts,
        ..Message::default()
    }
}

/// Results and approvals have the role `tool`.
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
            let served = "message, reasoning, function_call, function_call_output, mcp_approval_request or mcp_approval_response";
            return Err(unsupported(other, served));
        }
    })
}

/// A reasoning item's own text, or else its summary.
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

/// A result is text, unless it has images or files.
fn read_output(item: &Object) -> Result<Json, Refusal> {
    if let Some(text) = item.string("output") {
        return Ok(Json::of(&text));
    }

    let content = item.list("output").ok().filter(|_| item.has("output"));
    let content =
        content.ok_or_else(|| invalid("output", "must be a string, or a list of content parts"))?;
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
            let detail = content
                .only(&["detail"])
                .filter(|_| content.text("detail") != "auto");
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
    let guessed = name
        .as_deref()
        .into_iter()
        .chain(path)
        .any(is_pdf)
        .then_some(PDF);

    let url = match address {
        Some(url) => url,
        None => match content.required::<String>("file_data")? {
            // Base64 has no colon.
            url if url.contains(':') => url,
            base64 => format!("data:{};base64,{base64}", guessed.unwrap_or(UNKNOWN_TYPE)),
        },
    };
    Ok(file_part(
        &url,
        inline_type(&url).or(guessed.map(str::to_owned)),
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
    let refused = || {
        invalid(
            "file_id",
            "must be the id of a file from POST /api/v1/files",
        )
    };
    Ok(Some(reference.ok_or_else(refused)?.to_string()))
}

/// The task and the index of the question that a result or an approval answers.
pub(super) fn answered_by(message: &Message) -> Option<(TaskId, usize, Form)> {
    let part = message.parts.first()?;
    let ((task, index), form) = match part.kind {
        PartKind::ToolResult => (CALL.read(&part.string("call")?)?, Form::Call),
        PartKind::Answer => (APPROVAL.read(&part.string("question")?)?, Form::Approval),
        _ => return None,
    };
    Some((task, index, form))
}

/// Messages in the form of a turn's context, in which one message has all that the assistant did
/// between two of the user's.
pub(super) fn as_context(messages: &[Message]) -> Result<Vec<Message>, Refusal> {
    let mut calls = HashSet::new();
    let mut context: Vec<Message> = Vec::new();
    for (place, sent) in messages.iter().enumerate() {
        let parts: Vec<Part> = sent
            .parts
            .iter()
            .filter(|part| part.kind != PartKind::Answer)
            .cloned()
            .collect();
        calls.extend(parts.iter().filter_map(|part| part.string("id")));
        if parts
            .iter()
            .filter_map(|part| part.string("call"))
            .any(|call| !calls.contains(&call))
        {
            let message =
                "must match an earlier `function_call` in `input` or in the previous response";
            return Err(invalid(&format!("input[{place}].call_id"), message));
        }

        let role = if sent.role == "tool" {
            "assistant"
        } else {
            &sent.role
        };
        match context.last_mut() {
            Some(last) if role == "assistant" && last.role == role => last.parts.extend(parts),
            _ if parts.is_empty() => {}
            _ => context.push(message(role, parts)),
        }
    }

    Ok(context)
}
