//! Prepares a conversation's history for `muster connect`, so that even the strictest model
//! providers and chat templates accept it.
//!
//! The user and the assistant must alternate, beginning with the user. Each tool call needs a
//! result, and an assistant message must follow the results. If a stopped or failed turn has left a
//! gap, a placeholder fills the gap.
//!
//! A *context copy* is a duplicate of the last context message, which Muster adds if a request does
//! not end with a user message.

use std::borrow::Cow;

use super::RelayedTask;
use super::files::AttachedFile;
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::protocol_endpoints::ag_ui::AG_UI;
use crate::protocol_endpoints::history::{ChatMessage, Turn, merge_tool_results, with_unique_seqs};
use crate::protocol_endpoints::object::{Object, as_text, object};
use crate::protocol_endpoints::openai::is_context_copy;
use crate::protocol_endpoints::questions::calls_without_result;
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::TaskStatus;

pub const NO_ANSWER: &str = "[No answer]";
pub const NO_MESSAGE: &str = "[No message]";
/// A very long text can make a model reject a request. So once a turn has failed, texts above this
/// length are shortened or left out in later requests. The length is in characters, or in bytes for
/// a file.
const SAFE_TEXT_LENGTH_MAX: usize = 32 * 1024;

impl RelayedTask {
    /// Returns whether the server gets less than the stored content of a failed turn.
    pub(super) fn has_shortened_history(&self) -> bool {
        let has_failed = |turn: &Turn| turn.status == Some(TaskStatus::Failed);
        self.earlier_turns.iter().any(has_failed)
            && drop_suspect_content(&mut self.earlier_turns.clone())
    }

    /// Returns the whole conversation as messages. Unanswered tool calls of earlier turns get an
    /// error result.
    pub(in crate::protocol_endpoints) fn messages(&self) -> Vec<ChatMessage> {
        let mut turns = self.earlier_turns.clone();
        drop_suspect_content(&mut turns);

        let all_messages = turns
            .into_iter()
            .chain([self.turn.clone()])
            .flat_map(Turn::into_messages);
        let mut messages = merge_tool_results(
            all_messages
                .filter(|message| !is_context_copy(message))
                .collect(),
        );
        messages.retain(|message| message.role != "tool");

        for message in &mut messages {
            if message.role == "assistant" && message.task != Some(self.turn.id) {
                let error_result = |call_id: String| {
                    StreamPart::new(PartKind::ToolResult)
                        .with("call", &call_id)
                        .with("error", "this tool call did not return a result")
                };
                let missing_results = calls_without_result(&message.parts)
                    .into_iter()
                    .map(error_result);
                message.parts = with_unique_seqs(
                    std::mem::take(&mut message.parts)
                        .into_iter()
                        .chain(missing_results)
                        .collect(),
                );
            }
        }

        messages
    }
}

/// Removes content that may have caused a turn (one user message and its answer) to fail. Every
/// later request repeats the history, so the same content would make all later turns fail too.
///
/// No protocol reports which content a model accepts, so the cause has to be guessed. In each
/// failed turn, files are replaced with text, and long texts are shortened. The bad content may
/// also have come from an earlier turn that was cancelled. So the same is done to the cancelled
/// turns between the failed turn and the last completed turn before it.
///
/// Returns whether a file or part of a text was lost.
fn drop_suspect_content(turns: &mut [Turn]) -> bool {
    let mut is_shortened = false;
    let mut has_failed = false;
    for turn in turns.iter_mut().rev() {
        match turn.status {
            Some(TaskStatus::Failed) => has_failed = true,
            Some(TaskStatus::Completed) => has_failed = false,
            _ => {}
        }

        if has_failed {
            // An AG-UI message snapshot has its own copy of the history, which would bring the
            // removed content back. Snapshots are therefore removed too.
            turn.parts.retain(|part| {
                AG_UI
                    .raw_event(part)
                    .is_none_or(|event| event.kind() != "MESSAGES_SNAPSHOT")
            });

            for message in turn.context.iter_mut().flatten().chain(&mut turn.message) {
                if message.role != "assistant" {
                    for part in &mut message.parts {
                        is_shortened |= replace_file_with_text(part);
                    }
                }

                if !message.is_system() {
                    for part in &mut message.parts {
                        is_shortened |= shorten_long_text(part);
                    }
                }
            }

            for part in &mut turn.parts {
                is_shortened |= shorten_long_text(part);
            }
        }
    }

    is_shortened
}

/// Returns whether a file's content was lost.
fn replace_file_with_text(part: &mut StreamPart) -> bool {
    let (text, is_lost) = match part.kind {
        PartKind::File => {
            let file = AttachedFile::from_part(part);
            match file.as_labelled_text() {
                Some(text) if text.len() <= SAFE_TEXT_LENGTH_MAX => (text, false),
                _ => (file.placeholder(), true),
            }
        }
        // An attachment without a URL is stored as a `raw` part by the OpenAI and AG-UI endpoints.
        PartKind::Raw if matches!(part.string("protocol").as_deref(), Some("openai" | "ag-ui")) => {
            ("[Attachment, not shown]".into(), true)
        }
        _ => return false,
    };
    *part = StreamPart::from_text(text);
    is_lost
}

/// Returns whether the part was shortened.
fn shorten_long_text(part: &mut StreamPart) -> bool {
    let cut = |text: &str| match truncate_middle(text, SAFE_TEXT_LENGTH_MAX) {
        Cow::Owned(shorter) => Some(shorter),
        Cow::Borrowed(_) => None,
    };
    let cut_field = |field: &str| cut(&as_text(part.get(field)?));

    let shortened = match part.kind {
        PartKind::Text | PartKind::Message => {
            cut(part.text()).map(|text| part.clone().with_text(text))
        }
        PartKind::Data => cut_field("data").map(|text| part.clone().with("data", &text)),
        // A shortened result may no longer match the tool's output schema, which could make a
        // server reject it. It is therefore sent as an error.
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

    let Some(shortened) = shortened else {
        return false;
    };
    *part = shortened;
    true
}

/// Inserts placeholder messages so that the user and the assistant alternate.
///
/// `placeholder` builds such a message from a role, a text and an id. The id is derived from a
/// neighbouring message, so a placeholder keeps its id from one request to the next.
pub fn with_alternating_roles(
    messages: impl Iterator<Item = Object>,
    placeholder: impl Fn(&str, &str, String) -> Object,
) -> Vec<Object> {
    let mut result = Vec::new();
    let mut last_role = String::new();
    for message in messages {
        let role = message.text("role").into_owned();
        // AG-UI also lists reasoning and the output of sub-agents as messages. These are kept, but
        // do not count when checking that the roles alternate.
        if matches!(role.as_str(), "user" | "assistant" | "tool") && !message.has("subagentRunId") {
            let id = || format!("before-{}", message.text("id"));
            match (last_role.as_str(), role.as_str()) {
                ("", "assistant") => result.push(placeholder("user", NO_MESSAGE, id())),
                ("user" | "tool", "user") => result.push(placeholder("assistant", NO_ANSWER, id())),
                _ => {}
            }
            last_role = role;
        }

        result.push(message);
    }

    result
}

pub fn text_item(text: &str) -> Object {
    object! { "type": "text", "text": text }
}

/// Merges consecutive messages of the same role into one. The messages are in OpenAI's format,
/// which AG-UI also uses.
pub fn merge_messages(messages: &[Object]) -> Object {
    let merged = messages
        .iter()
        .cloned()
        .fold(Object::default(), |earlier, message| {
            message.with_defaults(earlier)
        });
    if messages.len() == 1 {
        return merged;
    }

    if messages
        .iter()
        .all(|message| message.objects("content").is_empty())
    {
        let texts = messages
            .iter()
            .filter_map(|message| message.string("content"));
        return merged.with("content", &texts.collect::<Vec<_>>().join("\n\n"));
    }

    let items = |message: &Object| match message.string("content") {
        Some(text) => vec![text_item(&text)],
        None => message.objects("content"),
    };
    merged.with(
        "content",
        &messages.iter().flat_map(items).collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests;
