//! Reorders a history into the sequence that the strictest model providers and chat templates
//! require.
//!
//! At most one system message comes first. Then the user and the assistant alternate, beginning
//! with the user. Every tool call must have a unique id and a result.
//!
//! The result is a list of *exchanges*. An exchange is one message together with the results of its
//! tool calls.

use std::collections::{HashMap, HashSet};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value, json};

use super::files::{HistoryFile, without_files};
use super::message::HistoryMessage;
use super::reasoning::{Reasoning, is_reasoning};
use crate::json::{as_text, object_or_default, objects_or_default, or_default, view};
use crate::old_records::lists_omit_details;
use crate::parts::{DataPart, PartView};
use crate::shortened_lists::report_shortened_list;

const NO_MESSAGE: &str = "[No message]";
const NO_ANSWER: &str = "[No answer]";
const NO_RESULT: &str = "[No result]";
/// OpenAI's limits on the length of a tool call's id and of a tool's name.
const CALL_ID_CHARS_MAX: usize = 40;
const NAME_CHARS_MAX: usize = 64;
/// A message is called *suspect* if its content may have made a model call fail. In such a message,
/// content longer than this is shortened or left out. The unit is characters for text, and bytes
/// for a file.
const SUSPECT_LENGTH_MAX: usize = 32 * 1024;

/// The outcome of a tool call, from a `tool_result` part or from a client's answer.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ToolResult {
    output: Value,
    error: Value,
    #[serde(deserialize_with = "or_default")]
    denied: bool,
}

/// A `wait` part, which lists the questions that a task has asked.
#[derive(Default, Deserialize)]
#[serde(default)]
struct WaitPart {
    #[serde(deserialize_with = "objects_or_default")]
    questions: Vec<AskedQuestion>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AskedQuestion {
    #[serde(deserialize_with = "or_default")]
    id: String,
    #[serde(deserialize_with = "or_default")]
    kind: String,
    /// The id of the tool call that the question is about.
    #[serde(deserialize_with = "or_default")]
    call: Option<String>,
    /// Present if a child task asked the question.
    task_id: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AnswerPart<'a> {
    #[serde(deserialize_with = "or_default")]
    question: &'a str,
    /// The reason for denying an approval.
    #[serde(deserialize_with = "or_default")]
    reason: &'a str,
    value: Value,
    error: Value,
}

/// A `raw` part from the OpenAI protocol.
#[derive(Default, Deserialize)]
#[serde(default)]
struct RawPart {
    #[serde(deserialize_with = "object_or_default")]
    event: RawEvent,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawEvent {
    delta: Value,
}

pub(super) struct ToolCall {
    pub part: Value,
    /// An id that is unique in the history and valid for every provider.
    pub id: String,
    /// The id that the call had in the stored history, before it was made unique and valid.
    original_id: Option<String>,
    pub result: String,
    pub is_error: bool,
    has_result: bool,
}

impl ToolCall {
    pub fn name(&self) -> String {
        let name = PartView::new(&self.part).name;
        let full_name = if name.is_empty() { "tool" } else { name };
        let characters = full_name.chars().take(NAME_CHARS_MAX);
        characters
            .map(|character| {
                if is_name_character(character) {
                    character
                } else {
                    '_'
                }
            })
            .collect()
    }

    pub fn arguments(&self) -> Value {
        // If the turn was stopped, the arguments may be incomplete JSON.
        let text = PartView::new(&self.part).arguments;
        let arguments = serde_json::from_str::<Map<String, Value>>(text);
        if arguments.is_err() && !self.is_error && !is_blank(text) {
            report_shortened_list();
        }
        Value::Object(arguments.unwrap_or_default())
    }

    fn has_original_id(&self, id: &str) -> bool {
        self.original_id.as_deref() == Some(id)
    }

    fn is_open(&self, id: &str) -> bool {
        self.has_original_id(id) && !self.has_result
    }

    fn set_result(&mut self, result: ToolResult, is_suspect: bool) {
        let error = if result.denied {
            json!("denied")
        } else {
            result.error
        };
        self.has_result = true;
        self.is_error = !error.is_null();

        let outcome = if self.is_error {
            &error
        } else {
            &result.output
        };
        let content = as_text(&without_files(outcome));

        // Anthropic rejects an error that has no text.
        self.result = if self.is_error && is_blank(&content) {
            "error".into()
        } else {
            truncate_if_suspect(content, is_suspect)
        };
    }
}

/// The content that becomes one provider message, together with the results of its tool calls.
#[derive(Default)]
pub(super) struct Exchange {
    pub role: &'static str,
    pub paragraphs: Vec<String>,
    pub files: Vec<HistoryFile>,
    pub calls: Vec<ToolCall>,
    pub reasoning: Reasoning,
}

impl Exchange {
    fn new(role: &'static str) -> Self {
        Self {
            role,
            ..Self::default()
        }
    }

    fn note(role: &'static str, note: &str) -> Self {
        Self {
            paragraphs: vec![note.to_owned()],
            ..Self::new(role)
        }
    }

    pub fn text(&self) -> String {
        let paragraphs = self.paragraphs.iter().map(String::as_str);
        paragraphs
            .filter(|paragraph| !is_blank(paragraph))
            .collect::<Vec<_>>()
            .join("\n\n")
    }

    pub fn is_system(&self) -> bool {
        matches!(self.role, "system" | "developer")
    }

    pub fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }

    fn is_empty(&self) -> bool {
        self.files.is_empty()
            && !self.has_calls()
            && self.paragraphs.iter().all(|paragraph| is_blank(paragraph))
    }

    pub fn trim_end(&mut self) {
        self.paragraphs = vec![self.text().trim_end_matches(is_space).to_owned()];
    }

    fn followed_by(mut self, later: Self) -> Self {
        self.paragraphs.extend(later.paragraphs);
        self.files.extend(later.files);
        self.calls.extend(later.calls);
        self.reasoning.parts.extend(later.reasoning.parts);
        self.reasoning.deltas.extend(later.reasoning.deltas);
        self
    }
}

/// Converts messages into exchanges. A file for which `is_supported` returns false is replaced with
/// text.
pub(super) fn to_exchanges(
    messages: &[HistoryMessage],
    is_supported: fn(&HistoryFile) -> bool,
) -> Vec<Exchange> {
    let mut builder = ExchangeBuilder::default();
    for (index, message) in messages.iter().enumerate() {
        builder.read(message, index + 1 == messages.len(), is_supported);
    }

    let mut exchanges = builder.exchanges;
    exchanges.retain(|exchange| exchange.role == "user" || !exchange.is_empty());
    if exchanges.is_empty() {
        return exchanges;
    }

    let (system, others): (Vec<Exchange>, Vec<Exchange>) =
        exchanges.into_iter().partition(Exchange::is_system);
    system
        .into_iter()
        .reduce(Exchange::followed_by)
        .into_iter()
        .chain(alternating(others))
        .collect()
}

fn alternating(exchanges: Vec<Exchange>) -> Vec<Exchange> {
    let mut ordered = vec![Exchange::new("user")];
    for mut exchange in exchanges {
        if exchange.role == "user" && ordered.last().is_some_and(Exchange::has_calls) {
            ordered.push(Exchange::note("assistant", NO_ANSWER));
        }
        if let Some(last) = ordered.pop_if(|last| last.role == exchange.role && !last.has_calls()) {
            exchange = last.followed_by(exchange);
        }
        ordered.push(exchange);
    }

    for exchange in ordered.iter_mut().filter(|exchange| exchange.is_empty()) {
        *exchange = Exchange::note("user", NO_MESSAGE);
    }
    ordered
}

/// Splits messages into exchanges, and matches each tool result to its call.
#[derive(Default)]
struct ExchangeBuilder {
    exchanges: Vec<Exchange>,
    /// Whether the last exchange belongs to the message that is being read.
    is_open: bool,
    /// Whether the next text part continues the last paragraph.
    is_in_text: bool,
    is_suspect: bool,
    /// Maps a call's original id to the index of the newest exchange that has a call with that id.
    /// Some models reuse ids in each reply.
    call_exchanges: HashMap<String, usize>,
    /// Maps a question's id to the id of the tool call that the client was asked to run.
    client_calls: HashMap<String, String>,
    /// Maps a question's id to the id of the tool call that needs approval.
    approvals: HashMap<String, String>,
    /// Maps a call's id to the reason why it was denied.
    reasons: HashMap<String, String>,
    ids: HashSet<String>,
}

impl ExchangeBuilder {
    fn read(
        &mut self,
        message: &HistoryMessage,
        is_last: bool,
        is_supported: fn(&HistoryFile) -> bool,
    ) {
        let roles = ["system", "developer", "assistant", "tool"];
        let role = roles
            .into_iter()
            .find(|role| *role == message.role)
            .unwrap_or("user");
        self.is_open = false;
        self.is_suspect = !matches!(role, "system" | "developer")
            && message.parts.iter().any(|part| PartView::new(part).suspect);

        // Parts with a `parent` belong to a child task or a tool call, and are skipped.
        for part in message
            .parts
            .iter()
            .filter(|part| PartView::new(part).parent.is_none())
        {
            self.read_tools(part);
            if role != "tool" {
                self.read_content(role, part, is_last, is_supported);
            }
        }

        if role == "tool" && !message.text.is_empty() {
            let result = ToolResult {
                output: json!(message.text),
                ..ToolResult::default()
            };
            self.add_result("", result);
        }

        // Forget the tool calls that already have a result, so that a later message that reuses the
        // id cannot overwrite the result. Keep the calls without a result, because a later message
        // may still supply one.
        let exchanges = &self.exchanges;
        self.call_exchanges
            .retain(|id, index| exchanges[*index].calls.iter().any(|call| call.is_open(id)));
    }

    fn read_content(
        &mut self,
        role: &'static str,
        part: &Value,
        is_last: bool,
        is_supported: fn(&HistoryFile) -> bool,
    ) {
        let fields = PartView::new(part);
        let content = fields.text();
        match fields.kind {
            "text" => self.add_text(role, content),
            // A `message` part is input that the user sent while the task was running.
            "message" if !is_blank(content) => self.add_paragraph("user", content.to_owned()),
            "data" if role != "assistant" || fields.name == "output" => {
                self.add_paragraph(role, as_text(&view::<DataPart>(part).data));
            }
            "file" => {
                let file = HistoryFile::from_part(part, is_last);
                let is_attachment = role == "user" && is_supported(&file);
                self.add_file(role, file, is_attachment);
            }
            "reasoning" if role == "assistant" => self.exchange(role).reasoning.add(part),
            // The OpenAI and AG-UI endpoints store an attachment as a `raw` part if it has no URL.
            "raw" if role == "user" && matches!(fields.protocol, "openai" | "ag-ui") => {
                self.add_paragraph(role, "[Attachment, not shown]".to_owned());
                report_shortened_list();
            }
            "raw" if role == "assistant" && fields.protocol == "openai" => {
                let delta = view::<RawPart>(part).event.delta;
                if is_reasoning(&delta) {
                    let index = self.reply_index();
                    self.exchanges[index].reasoning.deltas.push(delta);
                }
            }
            _ => {}
        }
    }

    fn read_tools(&mut self, part: &Value) {
        let fields = PartView::new(part);
        match fields.kind {
            "tool_call" => _ = self.add_call(part.clone()),
            "tool_result" => {
                let mut result: ToolResult = view(part);
                let reason = self.reasons.remove(fields.call).unwrap_or_default();
                if result.denied && !reason.is_empty() && !lists_omit_details() {
                    result = ToolResult {
                        error: json!(format!("denied: {reason}")),
                        ..ToolResult::default()
                    };
                }
                self.add_result(fields.call, result);
            }
            "wait" => {
                for question in view::<WaitPart>(part).questions {
                    let calls = match question.kind.as_str() {
                        "tool" => &mut self.client_calls,
                        "approval" => &mut self.approvals,
                        _ => continue,
                    };
                    if question.task_id.is_none()
                        && let Some(call_id) = question.call
                    {
                        calls.insert(question.id, call_id);
                    }
                }
            }
            "answer" => {
                let answer: AnswerPart<'_> = view(part);
                if let Some(call_id) = self.approvals.remove(answer.question) {
                    self.reasons.insert(call_id, answer.reason.to_owned());
                }
                if let Some(call_id) = self.client_calls.remove(answer.question) {
                    let result = ToolResult {
                        output: answer.value,
                        error: answer.error,
                        denied: false,
                    };
                    self.add_result(&call_id, result);
                }
            }
            _ => {}
        }
    }

    fn last(&self, role: &str) -> Option<&Exchange> {
        self.exchanges
            .last()
            .filter(|last| self.is_open && last.role == role)
    }

    fn begin(&mut self, role: &'static str) {
        self.exchanges.push(Exchange::new(role));
        self.is_open = true;
        self.is_in_text = false;
    }

    /// Returns the exchange that receives the next text or file. Providers require such content to
    /// come before tool calls, so a new exchange is started if the last one already has a call.
    fn exchange(&mut self, role: &'static str) -> &mut Exchange {
        if self.last(role).is_none_or(Exchange::has_calls) {
            self.begin(role);
        }
        let index = self.exchanges.len() - 1;
        &mut self.exchanges[index]
    }

    /// Returns the index of the exchange that receives the next tool call. If a call in the last
    /// exchange already has a result, the model has begun a new reply, so a new exchange is
    /// started.
    fn reply_index(&mut self) -> usize {
        if self
            .last("assistant")
            .is_none_or(|last| last.calls.iter().any(|call| call.has_result))
        {
            self.begin("assistant");
        }
        self.exchanges.len() - 1
    }

    fn add_paragraph(&mut self, role: &'static str, paragraph: String) {
        let paragraph = truncate_if_suspect(paragraph, self.is_suspect);
        self.exchange(role).paragraphs.push(paragraph);
        self.is_in_text = false;
    }

    fn add_file(&mut self, role: &'static str, file: HistoryFile, is_attachment: bool) {
        self.is_in_text = false;
        if is_attachment && !self.is_suspect {
            self.exchange(role).files.push(file);
            return;
        }

        let mut text = file.to_text(usize::MAX);
        if self.is_suspect {
            let safe_text = file.to_text(SUSPECT_LENGTH_MAX);
            if is_attachment || safe_text != text {
                report_shortened_list();
            }
            text = safe_text;
        }

        if role == "user" {
            file.report_if_left_out(&text);
        }
        self.exchange(role).paragraphs.push(text);
    }

    fn add_text(&mut self, role: &'static str, content: &str) {
        let has_calls = self.last(role).map(Exchange::has_calls);
        // Some models write a line break between parallel calls.
        if has_calls == Some(true) && is_blank(content) {
            return;
        }

        let continues = self.is_in_text && has_calls == Some(false);
        let is_suspect = self.is_suspect;
        let paragraphs = &mut self.exchange(role).paragraphs;
        let begun = paragraphs.pop_if(|_| continues).unwrap_or_default();
        paragraphs.push(truncate_if_suspect(begun + content, is_suspect));
        self.is_in_text = true;
    }

    /// Adds a tool call, and returns the index of its exchange.
    fn add_call(&mut self, part: Value) -> usize {
        let index = self.reply_index();
        let original_id = PartView::new(&part).id.map(str::to_owned);
        let mut id = original_id.clone().unwrap_or_default();
        self.call_exchanges.insert(id.clone(), index);

        let mut number = self.ids.len();
        while !is_call_id(&id) || !self.ids.insert(id.clone()) {
            // Mistral accepts only ids of exactly nine letters and digits.
            id = format!("call{number:05}");
            number += 1;
        }

        let call = ToolCall {
            part,
            id,
            original_id,
            result: NO_RESULT.to_owned(),
            is_error: true,
            has_result: false,
        };
        self.exchanges[index].calls.push(call);
        index
    }

    fn add_result(&mut self, id: &str, result: ToolResult) {
        // No provider accepts a tool result without its call, so invent a call if there is none.
        // Sending the result as a user message would be unsafe, because the model could take the
        // tool's output for the user's instruction.
        let known = self.call_exchanges.get(id).copied();
        let index = known.unwrap_or_else(|| self.add_call(json!({ "id": id })));
        let calls = &mut self.exchanges[index].calls;
        let open = calls.iter().position(|call| call.is_open(id));
        if let Some(call_index) =
            open.or_else(|| calls.iter().rposition(|call| call.has_original_id(id)))
        {
            calls[call_index].set_result(result, self.is_suspect);
        }
    }
}

/// Removes the middle of a long text that may have made a model call fail.
fn truncate_if_suspect(content: String, is_suspect: bool) -> String {
    if !is_suspect || content.chars().count() <= SUSPECT_LENGTH_MAX {
        return content;
    }

    report_shortened_list();
    let half = SUSPECT_LENGTH_MAX / 2;
    let end = content.chars().skip(content.chars().count() - half);
    content
        .chars()
        .take(half)
        .chain(" […] ".chars())
        .chain(end)
        .collect()
}

/// Returns whether the character is allowed in an Anthropic tool call id. OpenAI allows the same
/// characters in a tool's name.
fn is_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

fn is_call_id(id: &str) -> bool {
    (1..=CALL_ID_CHARS_MAX).contains(&id.len()) && id.chars().all(is_name_character)
}

/// Returns whether the character is whitespace in Python, in JavaScript or in Rust. The three
/// languages differ slightly, and Muster's three libraries must produce the same history.
fn is_space(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\x1c'..='\x1f' | '\u{feff}')
}

fn is_blank(content: &str) -> bool {
    content.chars().all(is_space)
}
