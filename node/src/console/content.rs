//! Prepares what users and models have written for a page, cut to a size that a page can show. The
//! API has the whole.

use std::collections::HashMap;

use muster_protocol::base::ids::FileId;
use muster_protocol::base::json::Json;
use muster_protocol::base::json_display::indented;
use muster_protocol::base::text::cut_middle;
use muster_protocol::doors::object::{Object, as_text};
use muster_protocol::files::references::Reference;
use muster_protocol::tasks::record::questions::Question;
use serde_json::{Value, json};

use crate::app::App;

const DOCUMENT_BYTES_MAX: usize = 16 * 1024;
const TEXT_CHARS_MAX: usize = 100_000;
const PARTS_MAX: usize = 200;

pub fn document(json: &Json) -> String {
    formatted(json.as_str())
}

fn formatted(text: &str) -> String {
    let shown = &text[..text.floor_char_boundary(DOCUMENT_BYTES_MAX)];
    if shown.len() < text.len() {
        format!("{}… ({} bytes in total)", indented(shown), text.len())
    } else {
        indented(shown)
    }
}

/// A string as it is, and anything else as a document.
fn readable(json: &Json) -> String {
    if json.as_bytes().starts_with(b"\"") {
        cut_middle(&as_text(json), DOCUMENT_BYTES_MAX).into_owned()
    } else {
        document(json)
    }
}

/// The last parts of a list, each with a `kind`, a `text` and `documents`. A call has its result.
pub fn parts(app: &App, list: Option<&Json>) -> Vec<Value> {
    let all: Vec<Json> = list.and_then(|list| list.parse().ok()).unwrap_or_default();
    let omitted = all.len().saturating_sub(PARTS_MAX);
    let mut shown = Vec::from_iter(
        (omitted > 0).then(|| part("omitted", &format!("{omitted} earlier parts"), &[])),
    );
    let mut calls = HashMap::new();
    for json in &all[omitted..] {
        let fields = Object::of(Some(json));
        let field = |name| fields.get(name).map(readable);
        match &*fields.kind() {
            kind @ ("text" | "reasoning" | "message") => {
                push_text(&mut shown, kind, &fields.text("text"))
            }
            "tool_call" => {
                calls.insert(fields.string("id"), shown.len());
                shown.push(part(
                    "tool",
                    &fields.text("name"),
                    &[
                        ("Arguments", Some(formatted(&fields.text("arguments")))),
                        ("Result", None),
                    ],
                ));
            }
            "tool_result" => {
                let result = field("error").map_or(
                    (
                        "Result",
                        field("output").or_else(|| fields.is("denied").then(|| "denied".into())),
                    ),
                    |error| ("Error", Some(error)),
                );

                match calls.get(&fields.string("call")) {
                    Some(call) => shown[*call]["documents"][1] = json!(result),
                    None => shown.push(part("tool", &fields.text("call"), &[result])),
                }
            }
            "wait" => {
                let prompts = fields
                    .objects("questions")
                    .into_iter()
                    .filter_map(|asked| asked.string("prompt").or_else(|| asked.string("id")));
                shown.extend(prompts.map(|prompt| part("question", &prompt, &[])));
            }
            "answer" => {
                let is_yes = fields.get("value").and_then(|value| value.parse().ok());
                let said = is_yes
                    .map(|is_yes| if is_yes { "yes" } else { "no" }.to_owned())
                    .or_else(|| field("value"))
                    .or_else(|| field("error"));
                shown.push(part(
                    if fields.text("by") == "default" {
                        "default"
                    } else {
                        "answer"
                    },
                    &said.unwrap_or_default(),
                    &[],
                ));
            }
            "task" => shown.push(part(
                "sub-task",
                &format!("{} ({})", fields.text("name"), fields.text("status")),
                &[],
            )),
            "data" => shown.push(part(
                "data",
                &fields.text("name"),
                &[("Data", field("data"))],
            )),
            "file" => shown.push(
                match json.parse().ok().as_ref().and_then(Reference::in_part) {
                    Some(stored) => file_link(app, stored.file, &fields.text("name")),
                    None => part(
                        "file",
                        &fields.text("name"),
                        &[("Type", field("media_type")), ("Address", field("url"))],
                    ),
                },
            ),
            _ => {}
        }
    }

    shown
}

/// For a caller that has found the file to be held by a task that the person may see.
pub fn file_link(app: &App, file: FileId, name: &str) -> Value {
    let mut link = part(
        "file",
        &if name.is_empty() {
            file.to_string()
        } else {
            name.into()
        },
        &[],
    );
    link["href"] = app
        .core
        .files
        .signer
        .url_for_page("", file, app.core.environment.now())
        .into();
    link
}

fn part(kind: &str, text: &str, documents: &[(&str, Option<String>)]) -> Value {
    json!({ "kind": kind, "text": cut_middle(text, TEXT_CHARS_MAX), "documents": documents })
}

/// Joins text that only a hidden part, such as a step, has divided.
fn push_text(shown: &mut Vec<Value>, kind: &str, text: &str) {
    let before = shown
        .pop_if(|last| kind == "text" && last["kind"] == kind)
        .unwrap_or_default();
    shown.push(part(
        kind,
        &[before["text"].as_str().unwrap_or_default(), text].concat(),
        &[],
    ));
}

pub fn questions(open: &[Question]) -> Vec<Value> {
    let shown = |question: &Question| {
        json!({
            "id": question.id, "kind": question.kind, "prompt": question.prompt.as_ref().unwrap_or(&question.id),
            "schema": question.schema.as_ref().map(document),
        })
    };
    open.iter().map(shown).collect()
}
