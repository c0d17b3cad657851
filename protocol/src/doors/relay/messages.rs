//! The history of a request, in a form that the strictest providers and chat templates take.
//!
//! The user and the assistant alternate, beginning with the user. Each call has a result, and the
//! assistant speaks after results. Where a stop or a failure has left a gap, a note fills it.

use std::borrow::Cow;

use super::Claimed;
use super::files::File;
use crate::base::json::Json;
use crate::base::text::cut_middle;
use crate::doors::ag_ui::AG_UI;
use crate::doors::history::{Message, Turn, join_results, numbered};
use crate::doors::object::{Object, as_text, object};
use crate::doors::openai::is_copy;
use crate::doors::questions::open_calls;
use crate::streams::part::{Part, PartKind};
use crate::tasks::record::TaskStatus;

pub const NO_ANSWER: &str = "[No answer]";
pub const NO_MESSAGE: &str = "[No message]";
/// A longer text may be why its turn has failed. In characters, or for a file in bytes.
const HARMLESS_LENGTH_MAX: usize = 32 * 1024;

impl Claimed {
    pub(in crate::doors) fn messages(&self) -> Vec<Message> {
        let mut turns = self.earlier.clone();
        drop_suspect_content(&mut turns);
        let all = turns
            .into_iter()
            .chain([self.turn.clone()])
            .flat_map(Turn::into_messages);
        let mut messages = join_results(all.filter(|message| !is_copy(message)).collect());
        messages.retain(|message| message.role != "tool");

        for message in &mut messages {
            if message.role == "assistant" && message.task != Some(self.turn.id) {
                let fail = |call: String| {
                    Part::new(PartKind::ToolResult)
                        .with("call", &call)
                        .with("error", "this tool call did not return a result")
                };
                let missing = open_calls(&message.parts).into_iter().map(fail);
                message.parts = numbered(
                    std::mem::take(&mut message.parts)
                        .into_iter()
                        .chain(missing)
                        .collect(),
                );
            }
        }

        messages
    }
}

/// No protocol tells which files a model takes, and one that it refuses would fail every later
/// turn. So a file becomes text if the first turn with that file which was not stopped has failed.
/// A long text is then cut.
fn drop_suspect_content(turns: &mut [Turn]) {
    let mut has_failed = false;
    for turn in turns.iter_mut().rev() {
        match turn.status {
            Some(TaskStatus::Failed) => has_failed = true,
            Some(TaskStatus::Completed) => has_failed = false,
            _ => {}
        }

        if has_failed {
            // A server's snapshot of the messages would bring all of it back.
            turn.parts.retain(|part| {
                AG_UI
                    .event(part)
                    .is_none_or(|event| event.kind() != "MESSAGES_SNAPSHOT")
            });

            let sent = turn.context.iter_mut().flatten().chain(&mut turn.message);
            let sent = sent.filter(|message| message.role != "assistant");
            sent.flat_map(|message| &mut message.parts)
                .for_each(replace_file);
            let sent = turn.context.iter_mut().flatten().chain(&mut turn.message);
            let sent = sent.filter(|message| !message.is_system());
            sent.flat_map(|message| &mut message.parts)
                .chain(&mut turn.parts)
                .for_each(cut_long_text);
        }
    }
}

fn replace_file(part: &mut Part) {
    let text = match part.kind {
        PartKind::File => {
            let file = File::of(part);
            file.text()
                .filter(|text| text.len() <= HARMLESS_LENGTH_MAX)
                .unwrap_or_else(|| file.note())
        }
        // These doors keep an attachment without a URL as a `raw` part.
        PartKind::Raw if matches!(part.string("protocol").as_deref(), Some("openai" | "ag-ui")) => {
            "[Attachment, not shown]".into()
        }
        _ => return,
    };
    *part = Part::of_text(text);
}

fn cut_long_text(part: &mut Part) {
    let cut = |text: &str| match cut_middle(text, HARMLESS_LENGTH_MAX) {
        Cow::Owned(shorter) => Some(shorter),
        Cow::Borrowed(_) => None,
    };
    let cut_field = |field: &str| cut(&as_text(part.get(field)?));
    let shortened = match part.kind {
        PartKind::Text | PartKind::Message => {
            cut(part.text()).map(|text| part.clone().with_text(text))
        }
        PartKind::Data => cut_field("data").map(|text| part.clone().with("data", &text)),
        // An agent's server may check an output against its tool's schema, which a cut one would
        // not fit.
        PartKind::ToolResult | PartKind::Answer => {
            let field = if part.kind == PartKind::Answer {
                "value"
            } else {
                "output"
            };
            cut_field("error").or_else(|| cut_field(field)).map(|text| {
                let emptied = part
                    .clone()
                    .with(field, &Json::null())
                    .with("extra", &Json::empty_object());
                emptied.with(
                    "error",
                    &format!("the tool ran, but its result was truncated: {text}"),
                )
            })
        }
        _ => None,
    };
    if let Some(shortened) = shortened {
        *part = shortened;
    }
}

/// Puts a note where a role is missing. `note` gets its role, its text, and an id that is the same
/// in each request.
pub fn alternating(
    messages: impl Iterator<Item = Object>,
    note: impl Fn(&str, &str, String) -> Object,
) -> Vec<Object> {
    let mut listed = Vec::new();
    let mut last_role = String::new();
    for message in messages {
        let role = message.text("role").into_owned();
        // AG-UI lists reasoning and sub-agents' output as messages too.
        if matches!(role.as_str(), "user" | "assistant" | "tool") && !message.has("subagentRunId") {
            let id = || format!("before-{}", message.text("id"));
            match (last_role.as_str(), role.as_str()) {
                ("", "assistant") => listed.push(note("user", NO_MESSAGE, id())),
                ("user" | "tool", "user") => listed.push(note("assistant", NO_ANSWER, id())),
                _ => {}
            }
            last_role = role;
        }

        listed.push(message);
    }

    listed
}

pub fn text_item(text: &str) -> Object {
    object! { "type": "text", "text": text }
}

/// Neighbours of one role as one message, in OpenAI's form, which AG-UI shares.
pub fn joined(neighbours: &[Object]) -> Object {
    let all = neighbours
        .iter()
        .cloned()
        .fold(Object::default(), |earlier, message| message.or(earlier));
    if neighbours.len() == 1 {
        return all;
    }

    if neighbours
        .iter()
        .all(|message| message.objects("content").is_empty())
    {
        let texts = neighbours
            .iter()
            .filter_map(|message| message.string("content"));
        return all.with("content", &texts.collect::<Vec<_>>().join("\n\n"));
    }

    let items = |message: &Object| match message.string("content") {
        Some(text) => vec![text_item(&text)],
        None => message.objects("content"),
    };
    all.with(
        "content",
        &neighbours.iter().flat_map(items).collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests;
