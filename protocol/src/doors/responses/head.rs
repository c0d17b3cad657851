//! The fields of a response besides its output and usage. Most of them repeat the request.

use super::RESPONSES;
use super::ids::ResponseId;
use super::rounds::{respondent_of, rounds_in};
use crate::base::json::Json;
use crate::conversations::request::TurnInput;
use crate::doors::history::Message;
use crate::doors::object::{Object, object};
use crate::streams::part::Part;
use crate::tasks::record::questions::Respondent;
use crate::tasks::record::{Task, TaskStatus};

/// The options that a response repeats, with their values if the request had none. Strict clients
/// require them all.
const REPEATED: &str = r#"{"instructions":null,"tools":[],"tool_choice":"auto","parallel_tool_calls":true,
    "truncation":"disabled","temperature":1,"top_p":1,"presence_penalty":0,"frequency_penalty":0,"top_logprobs":0,
    "reasoning":null,"max_output_tokens":null,"max_tool_calls":null,"store":true,"background":false,
    "service_tier":"default","metadata":{},"safety_identifier":null,"prompt_cache_key":null}"#;

#[derive(Clone)]
pub struct Head {
    pub(super) id: ResponseId,
    pub(super) respondent: Respondent,
    /// Whether no worker has begun.
    pub(super) is_queued: bool,
    /// As they are while the response is in progress.
    pub(super) fields: Object,
}

fn kept_in(input: &TurnInput) -> Object {
    let message = input
        .message
        .as_ref()
        .and_then(|message| message.parse::<Message>().ok());
    RESPONSES.fields_in(message.and_then(|message| message.extra).as_ref())
}

/// What a task's message keeps of the request that made it. Empty for a task from elsewhere.
pub(super) fn first_request(task: &Task) -> Object {
    kept_in(&TurnInput::of_task(task))
}

/// Adds `null` for the named fields that an object lacks.
fn with_nulls(object: Object, names: &[&str]) -> Object {
    object.or(names.iter().fold(Object::default(), |nulls, name| {
        nulls.with_nullable(name, None)
    }))
}

fn repeated(options: &Object) -> Object {
    let usual: Object = serde_json::from_str(REPEATED).unwrap_or_default();
    let given =
        options.filter(|name| options.has(name) && usual.fields().any(|(known, _)| known == name));
    let whole_tool = |tool| with_nulls(tool, &["description", "parameters", "strict"]);
    let tools: Vec<Object> = options
        .objects("tools")
        .into_iter()
        .map(whole_tool)
        .collect();

    let reasoning = options
        .object("reasoning")
        .unless_empty()
        .map(|given| with_nulls(given, &["effort", "summary"]));
    let text = options
        .object("text")
        .without(&[])
        .or(object! { "format": object! { "type": "text" } });

    object! { "tools": tools, "reasoning": reasoning, "text": text }
        .or(given)
        .or(usual)
}

impl Head {
    /// `task` has its input, as the client may see it.
    #[must_use]
    pub fn of(task: &Task, number: usize) -> Self {
        let id = ResponseId {
            task: task.id,
            number,
        };
        let input = TurnInput::of_task(task);
        let first = kept_in(&input);
        let previous = match number.checked_sub(1) {
            Some(number) => Json::of(&ResponseId { number, ..id }),
            None => first.json("previous_response_id"),
        };

        let fields = object! {
            "id": id,
            "object": "response",
            "created_at": task.created_at.unix_ms() / 1_000,
            "model": first.string("model").unwrap_or_else(|| task.capability.clone()),
            "previous_response_id": previous,
            "conversation": first.string("conversation").map(|name| object! { "id": name }),
        };

        let nullable = [
            "previous_response_id",
            "completed_at",
            "error",
            "incomplete_details",
            "usage",
        ];
        let fields = with_nulls(fields, &nullable)
            .or(repeated(&RESPONSES.fields_in(input.options.as_ref())));
        Self {
            id,
            respondent: respondent_of(task),
            is_queued: task.status == TaskStatus::Pending,
            fields,
        }
    }

    /// Whether the task has come as far as this response.
    #[must_use]
    pub fn exists_in(&self, parts: &[Part]) -> bool {
        self.id.number <= rounds_in(parts, self.respondent).len()
    }

    /// Whether the task is still at this response: it writes it, or waits for its answers.
    #[must_use]
    pub fn is_current_in(&self, task: &Task, parts: &[Part]) -> bool {
        let is_open = |id: &str| task.questions().any(|open| open.id == id);
        let rounds = rounds_in(parts, self.respondent);
        let is_waiting = rounds
            .get(self.id.number)
            .map(|round| round.asked.iter().any(|asked| is_open(&asked.question.id)));
        !task.status.is_final() && is_waiting.unwrap_or(true)
    }
}
