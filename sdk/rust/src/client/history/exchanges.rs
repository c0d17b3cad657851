//! Puts a history in the order that the strictest providers and chat templates demand.
//!
//! At most one system message comes first. Then the user and the assistant alternate, beginning
//! with the user. Before the assistant answers it may call tools, and each call has an id of its
//! own and a result.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value, json};

use super::HistoryMessage;
use super::files::{File, without_files};
use super::reasoning::{Reasoning, is_reasoning};
use crate::client::{as_text, items, text};
use crate::older_lists::has_older_lists;

const NO_MESSAGE: &str = "[No message]";
const NO_ANSWER: &str = "[No answer]";
const NO_RESULT: &str = "[No result]";
/// OpenAI's limits.
const CALL_ID_CHARS_MAX: usize = 40;
const NAME_CHARS_MAX: usize = 64;
/// A longer text may be why its turn has failed. In characters, or for a file in bytes.
const HARMLESS_LENGTH_MAX: usize = 32 * 1024;

pub(super) struct ToolCall {
    pub part: Value,
    pub id: String,
    pub result: String,
    pub is_error: bool,
    has_result: bool,
}

impl ToolCall {
    pub fn name(&self) -> String {
        let given = self.part["name"]
            .as_str()
            .filter(|name| !name.is_empty())
            .unwrap_or("tool");
        let characters = given.chars().take(NAME_CHARS_MAX);
        characters
            .map(|character| {
                if suits_names(character) {
                    character
                } else {
                    '_'
                }
            })
            .collect()
    }

    pub fn arguments(&self) -> Value {
        // A turn that was stopped may end within the arguments.
        let arguments: Map<String, Value> =
            serde_json::from_str(text(&self.part["arguments"])).unwrap_or_default();
        Value::Object(arguments)
    }

    fn is_open(&self, id: &str) -> bool {
        self.part["id"] == id && !self.has_result
    }

    fn end(&mut self, result: &Value, is_suspect: bool) {
        let error = if result["denied"] == true {
            &json!("denied")
        } else {
            &result["error"]
        };
        self.has_result = true;
        self.is_error = !error.is_null();

        let said = as_text(&without_files(if self.is_error {
            error
        } else {
            &result["output"]
        }));

        // Anthropic refuses an error without a text.
        self.result = if self.is_error && is_blank(&said) {
            "error".into()
        } else {
            shown(said, is_suspect)
        };
    }
}

/// What every provider takes as one message, with the results of its tool calls.
#[derive(Default)]
pub(super) struct Exchange {
    pub role: &'static str,
    pub paragraphs: Vec<String>,
    pub files: Vec<File>,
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

/// A file that does not suit the API becomes text.
pub(super) fn exchanges_of(messages: &[HistoryMessage], suits: fn(&File) -> bool) -> Vec<Exchange> {
    let mut reader = Reader::default();
    for (place, message) in messages.iter().enumerate() {
        reader.read(message, place + 1 == messages.len(), suits);
    }

    let mut said = reader.exchanges;
    said.retain(|exchange| exchange.role == "user" || !exchange.is_empty());
    if said.is_empty() {
        return said;
    }

    let (system, others): (Vec<Exchange>, Vec<Exchange>) =
        said.into_iter().partition(Exchange::is_system);
    system
        .into_iter()
        .reduce(Exchange::followed_by)
        .into_iter()
        .chain(alternating(others))
        .collect()
}

fn alternating(exchanges: Vec<Exchange>) -> Vec<Exchange> {
    let mut listed = vec![Exchange::new("user")];
    for mut exchange in exchanges {
        if exchange.role == "user" && listed.last().is_some_and(Exchange::has_calls) {
            listed.push(Exchange::note("assistant", NO_ANSWER));
        }
        if let Some(last) = listed.pop_if(|last| last.role == exchange.role && !last.has_calls()) {
            exchange = last.followed_by(exchange);
        }
        listed.push(exchange);
    }

    for exchange in listed.iter_mut().filter(|exchange| exchange.is_empty()) {
        *exchange = Exchange::note("user", NO_MESSAGE);
    }
    listed
}

/// Splits messages into exchanges, and gives each result to its call.
#[derive(Default)]
struct Reader {
    exchanges: Vec<Exchange>,
    /// Whether the last exchange is of the message that is being read.
    is_open: bool,
    /// Whether a text would continue the last paragraph.
    is_in_text: bool,
    is_suspect: bool,
    /// By a call's id in the history: the place of the newest exchange with such a call. Some
    /// models count anew in each reply.
    callers: HashMap<String, usize>,
    /// The calls that the client was asked to run, by the ids of their questions.
    asked: HashMap<String, String>,
    /// The calls that need approval, by the ids of their questions.
    approvals: HashMap<String, String>,
    /// The reasons for denials, by their calls.
    reasons: HashMap<String, String>,
    ids: HashSet<String>,
}

impl Reader {
    fn read(&mut self, message: &HistoryMessage, is_last: bool, suits: fn(&File) -> bool) {
        let roles = ["system", "developer", "assistant", "tool"];
        let role = roles
            .into_iter()
            .find(|role| *role == message.role)
            .unwrap_or("user");
        self.is_open = false;
        self.is_suspect = !matches!(role, "system" | "developer")
            && message.parts.iter().any(|part| part["suspect"] == true);

        for part in message.parts.iter().filter(|part| part["parent"].is_null()) {
            self.read_tools(part);
            if role != "tool" {
                self.read_content(role, part, is_last, suits);
            }
        }

        if role == "tool" && !message.text.is_empty() {
            self.add_result("", &json!({ "output": message.text }));
        }

        // A later message may still bring a result, but it replaces none.
        let exchanges = &self.exchanges;
        self.callers
            .retain(|id, place| exchanges[*place].calls.iter().any(|call| call.is_open(id)));
    }

    fn read_content(
        &mut self,
        role: &'static str,
        part: &Value,
        is_last: bool,
        suits: fn(&File) -> bool,
    ) {
        let said = text(&part["text"]);
        let protocol = text(&part["protocol"]);
        match text(&part["type"]) {
            "text" => self.add_text(role, said),
            "message" if !is_blank(said) => self.add_paragraph("user", said.to_owned()),
            "data" if role != "assistant" || part["name"] == "output" => {
                self.add_paragraph(role, as_text(&part["data"]));
            }
            "file" => {
                let file = File::of(part, is_last);
                if self.is_suspect {
                    self.exchange(role)
                        .paragraphs
                        .push(file.to_text(HARMLESS_LENGTH_MAX));
                    self.is_in_text = false;
                } else if role == "user" && suits(&file) {
                    self.exchange(role).files.push(file);
                    self.is_in_text = false;
                } else {
                    self.add_paragraph(role, file.to_text(usize::MAX));
                }
            }
            "reasoning" if role == "assistant" => self.exchange(role).reasoning.add(part),
            // These doors keep an attachment that has no URL as a raw part.
            "raw" if role == "user" && matches!(protocol, "openai" | "ag-ui") => {
                self.add_paragraph(role, "[Attachment, not shown]".to_owned());
            }
            "raw"
                if role == "assistant"
                    && protocol == "openai"
                    && is_reasoning(&part["event"]["delta"]) =>
            {
                let place = self.reply();
                self.exchanges[place]
                    .reasoning
                    .deltas
                    .push(part["event"]["delta"].clone());
            }
            _ => {}
        }
    }

    fn read_tools(&mut self, part: &Value) {
        match text(&part["type"]) {
            "tool_call" => _ = self.add_call(part.clone()),
            "tool_result" => {
                let call = text(&part["call"]);
                match self.reasons.remove(call) {
                    Some(reason)
                        if !reason.is_empty() && part["denied"] == true && !has_older_lists() =>
                    {
                        self.add_result(call, &json!({ "error": format!("denied: {reason}") }));
                    }
                    _ => self.add_result(call, part),
                }
            }
            "wait" => {
                for question in items(&part["questions"]) {
                    let calls = match text(&question["kind"]) {
                        "tool" => &mut self.asked,
                        "approval" => &mut self.approvals,
                        _ => continue,
                    };
                    if question["task_id"].is_null() && question["call"].is_string() {
                        calls.insert(
                            text(&question["id"]).to_owned(),
                            text(&question["call"]).to_owned(),
                        );
                    }
                }
            }
            "answer" => {
                if let Some(call) = self.approvals.remove(text(&part["question"])) {
                    self.reasons.insert(call, text(&part["reason"]).to_owned());
                }
                if let Some(call) = self.asked.remove(text(&part["question"])) {
                    self.add_result(
                        &call,
                        &json!({ "output": part["value"], "error": part["error"] }),
                    );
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

    /// The exchange for content, which providers want before the calls.
    fn exchange(&mut self, role: &'static str) -> &mut Exchange {
        if self.last(role).is_none_or(Exchange::has_calls) {
            self.begin(role);
        }
        let place = self.exchanges.len() - 1;
        &mut self.exchanges[place]
    }

    /// The place of the exchange for a call. After a result the model has replied anew.
    fn reply(&mut self) -> usize {
        if self
            .last("assistant")
            .is_none_or(|last| last.calls.iter().any(|call| call.has_result))
        {
            self.begin("assistant");
        }
        self.exchanges.len() - 1
    }

    fn add_paragraph(&mut self, role: &'static str, paragraph: String) {
        let paragraph = shown(paragraph, self.is_suspect);
        self.exchange(role).paragraphs.push(paragraph);
        self.is_in_text = false;
    }

    fn add_text(&mut self, role: &'static str, said: &str) {
        let has_calls = self.last(role).map(Exchange::has_calls);
        // Some models write a line break between parallel calls.
        if has_calls == Some(true) && is_blank(said) {
            return;
        }

        let continues = self.is_in_text && has_calls == Some(false);
        let is_suspect = self.is_suspect;
        let paragraphs = &mut self.exchange(role).paragraphs;
        let begun = paragraphs.pop_if(|_| continues).unwrap_or_default();
        paragraphs.push(shown(begun + said, is_suspect));
        self.is_in_text = true;
    }

    /// Returns the place of the call's exchange.
    fn add_call(&mut self, part: Value) -> usize {
        let place = self.reply();
        let mut id = text(&part["id"]).to_owned();
        self.callers.insert(id.clone(), place);
        let mut number = self.ids.len();
        while !is_call_id(&id) || !self.ids.insert(id.clone()) {
            // Nine letters and digits, which is the only form that Mistral takes.
            id = format!("call{number:05}");
            number += 1;
        }

        let call = ToolCall {
            part,
            id,
            result: NO_RESULT.to_owned(),
            is_error: true,
            has_result: false,
        };
        self.exchanges[place].calls.push(call);
        place
    }

    fn add_result(&mut self, id: &str, result: &Value) {
        // No API takes a result without a call, and as a user's message it would pass for an
        // instruction.
        let known = self.callers.get(id).copied();
        let place = known.unwrap_or_else(|| self.add_call(json!({ "id": id })));
        let calls = &mut self.exchanges[place].calls;
        let open = calls.iter().position(|call| call.is_open(id));
        if let Some(own) = open.or_else(|| calls.iter().rposition(|call| call.part["id"] == id)) {
            calls[own].end(result, self.is_suspect);
        }
    }
}

/// Of a suspect message's long text, only both ends.
fn shown(said: String, is_suspect: bool) -> String {
    if !is_suspect || said.chars().count() <= HARMLESS_LENGTH_MAX {
        return said;
    }
    let half = HARMLESS_LENGTH_MAX / 2;
    let end = said.chars().skip(said.chars().count() - half);
    said.chars()
        .take(half)
        .chain(" […] ".chars())
        .chain(end)
        .collect()
}

/// What Anthropic allows in a call's id, and OpenAI in a tool's name.
fn suits_names(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

fn is_call_id(id: &str) -> bool {
    (1..=CALL_ID_CHARS_MAX).contains(&id.len()) && id.chars().all(suits_names)
}

/// What any of the libraries' languages takes for white space.
fn is_space(character: char) -> bool {
    character.is_whitespace() || matches!(character, '\x1c'..='\x1f' | '\u{feff}')
}

fn is_blank(said: &str) -> bool {
    said.chars().all(is_space)
}
