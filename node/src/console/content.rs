//! Prepares the input and output of tasks for console pages. Long content is truncated to a size
//! that a page can show. The API returns it in full.

use std::collections::HashMap;

use muster_protocol::base::ids::FileId;
use muster_protocol::base::json::Json;
use muster_protocol::base::json_display::indented;
use muster_protocol::base::text::truncate_middle;
use muster_protocol::files::references::FileReference;
use muster_protocol::protocol_endpoints::object::{Object, as_text};
use muster_protocol::tasks::record::questions::TaskQuestion;
use serde_json::{Value, json};

use crate::app::App;

const DOCUMENT_BYTES_MAX: usize = 16 * 1024;
const TEXT_CHARS_MAX: usize = 100_000;
const PARTS_MAX: usize = 200;

pub fn format_json(json: &Json) -> String {
    format_json_text(json.as_str())
}

fn format_json_text(text: &str) -> String {
    let visible = &text[..text.floor_char_boundary(DOCUMENT_BYTES_MAX)];
    if visible.len() < text.len() {
        format!("{}… ({} bytes in total)", indented(visible), text.len())
    } else {
        indented(visible)
    }
}

/// Returns a JSON string as plain text, and any other value as indented JSON.
fn display_text(json: &Json) -> String {
    if json.as_bytes().starts_with(b"\"") {
        truncate_middle(&as_text(json), DOCUMENT_BYTES_MAX).into_owned()
    } else {
        format_json(json)
    }
}

/// Converts a task's output to JSON for the page templates. The output is a list of parts, such as
/// text and tool calls, and only the last `PARTS_MAX` parts are converted. Each converted part has
/// the fields `kind`, `text` and `documents` (labelled blocks of JSON). A tool call and its result
/// become a single part.
pub fn parts(app: &App, list: Option<&Json>) -> Vec<Value> {
    let all: Vec<Json> = list.and_then(|list| list.parse().ok()).unwrap_or_default();
    let omitted = all.len().saturating_sub(PARTS_MAX);
    let mut visible = Vec::new();
    if omitted > 0 {
        visible.push(part_json(
            "omitted",
            &format!("{omitted} earlier parts"),
            &[],
        ));
    }

    let mut call_indexes = HashMap::new();
    for json in &all[omitted..] {
        let fields = Object::from_json(Some(json));
        let field = |name| fields.get(name).map(display_text);
        match &*fields.kind() {
            kind @ ("text" | "reasoning" | "message") => {
                push_text(&mut visible, kind, &fields.text("text"))
            }
            "tool_call" => {
                call_indexes.insert(fields.string("id"), visible.len());
                visible.push(part_json(
                    "tool",
                    &fields.text("name"),
                    &[
                        (
                            "Arguments",
                            Some(format_json_text(&fields.text("arguments"))),
                        ),
                        ("Result", None),
                    ],
                ));
            }
            "tool_result" => {
                let result = match field("error") {
                    Some(error) => ("Error", Some(error)),
                    None => {
                        let output = field("output")
                            .or_else(|| fields.is_true("denied").then(|| "denied".into()));
                        ("Result", output)
                    }
                };

                match call_indexes.get(&fields.string("call")) {
                    Some(call) => visible[*call]["documents"][1] = json!(result),
                    None => visible.push(part_json("tool", &fields.text("call"), &[result])),
                }
            }
            "wait" => {
                let prompts = fields
                    .objects("questions")
                    .into_iter()
                    .filter_map(|question| {
                        question.string("prompt").or_else(|| question.string("id"))
                    });
                visible.extend(prompts.map(|prompt| part_json("question", &prompt, &[])));
            }
            "answer" => {
                let is_yes = fields.get("value").and_then(|value| value.parse().ok());
                let answer_text = is_yes
                    .map(|is_yes| if is_yes { "yes" } else { "no" }.to_owned())
                    .or_else(|| field("value"))
                    .or_else(|| field("error"));
                let kind = if fields.text("by") == "default" {
                    "default"
                } else {
                    "answer"
                };
                visible.push(part_json(kind, &answer_text.unwrap_or_default(), &[]));
            }
            "task" => visible.push(part_json(
                "sub-task",
                &format!("{} ({})", fields.text("name"), fields.text("status")),
                &[],
            )),
            "data" => visible.push(part_json(
                "data",
                &fields.text("name"),
                &[("Data", field("data"))],
            )),
            "file" => visible.push(
                match json
                    .parse()
                    .ok()
                    .as_ref()
                    .and_then(FileReference::from_part)
                {
                    Some(stored) => file_link(app, stored.file, &fields.text("name")),
                    None => part_json(
                        "file",
                        &fields.text("name"),
                        &[("Type", field("media_type")), ("Address", field("url"))],
                    ),
                },
            ),
            _ => {}
        }
    }

    visible
}

/// Returns a signed link to a file. The caller must have checked that the file belongs to a task
/// that the signed-in user may see.
pub fn file_link(app: &App, file: FileId, name: &str) -> Value {
    let label = if name.is_empty() {
        file.to_string()
    } else {
        name.into()
    };
    let mut link = part_json("file", &label, &[]);
    link["href"] = app
        .core
        .files
        .signer
        .url_for_page("", file, app.core.environment.now())
        .into();
    link
}

fn part_json(kind: &str, text: &str, documents: &[(&str, Option<String>)]) -> Value {
    json!({ "kind": kind, "text": truncate_middle(text, TEXT_CHARS_MAX), "documents": documents })
}

/// Appends a piece of a task's output to `visible`, the list of parts that the page shows. Two
/// pieces of text in a row are joined into one entry. A hidden part between them does not prevent
/// that, because it is not in the list.
fn push_text(visible: &mut Vec<Value>, kind: &str, text: &str) {
    let before = visible
        .pop_if(|last| kind == "text" && last["kind"] == kind)
        .unwrap_or_default();
    visible.push(part_json(
        kind,
        &[before["text"].as_str().unwrap_or_default(), text].concat(),
        &[],
    ));
}

pub fn questions(open: &[TaskQuestion]) -> Vec<Value> {
    let visible = |question: &TaskQuestion| {
        json!({
            "id": question.id, "kind": question.kind, "prompt": question.prompt.as_ref().unwrap_or(&question.id),
            "schema": question.schema.as_ref().map(format_json), "is_for_provider": question.is_for_provider(),
        })
    };
    open.iter().map(visible).collect()
}
