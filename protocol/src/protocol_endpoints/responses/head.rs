//! Builds the fields of a Responses API response object, apart from its output and usage. Most of
//! these fields echo the request.
//!
//! A `TurnInput` is a chat task's input: the user's message and the request's options.

use super::RESPONSES;
use super::ids::ResponseId;
use super::rounds::{respondent_of, rounds_in};
use crate::base::json::Json;
use crate::conversations::request::TurnInput;
use crate::protocol_endpoints::history::ChatMessage;
use crate::protocol_endpoints::object::{Object, object};
use crate::streams::part::StreamPart;
use crate::tasks::record::questions::Respondent;
use crate::tasks::record::{Task, TaskStatus};

/// The options that a response echoes, with their default values. Strict clients require all of
/// them.
const ECHOED_OPTION_DEFAULTS: &str = r#"{"instructions":null,"tools":[],"tool_choice":"auto","parallel_tool_calls":true,
    "truncation":"disabled","temperature":1,"top_p":1,"presence_penalty":0,"frequency_penalty":0,"top_logprobs":0,
    "reasoning":null,"max_output_tokens":null,"max_tool_calls":null,"store":true,"background":false,
    "service_tier":"default","metadata":{},"safety_identifier":null,"prompt_cache_key":null}"#;

#[derive(Clone)]
pub struct ResponseHead {
    pub(super) id: ResponseId,
    pub(super) respondent: Respondent,
    /// Whether the task's status is `pending`.
    pub(super) is_queued: bool,
    /// The fields of the response object, with the values that apply until the response ends.
    pub(super) fields: Object,
}

fn stored_request_fields(input: &TurnInput) -> Object {
    let message = input
        .message
        .as_ref()
        .and_then(|message| message.parse::<ChatMessage>().ok());
    RESPONSES.fields_in(message.and_then(|message| message.extra).as_ref())
}

/// Returns the details of the request that created the task. These details are stored in the task's
/// message. The result is empty if the task was not created through the Responses API.
pub(super) fn first_request(task: &Task) -> Object {
    stored_request_fields(&TurnInput::from_task(task))
}

/// Adds `null` for the named fields that an object lacks.
fn with_nulls(object: Object, names: &[&str]) -> Object {
    let mut nulls = Object::default();
    for name in names {
        nulls = nulls.with_nullable(name, None);
    }

    object.with_defaults(nulls)
}

fn echoed_options(options: &Object) -> Object {
    let defaults: Object = serde_json::from_str(ECHOED_OPTION_DEFAULTS).unwrap_or_default();
    let requested = options
        .filter(|name| options.has(name) && defaults.fields().any(|(known, _)| known == name));
    let complete_tool = |tool| with_nulls(tool, &["description", "parameters", "strict"]);
    let tools: Vec<Object> = options
        .objects("tools")
        .into_iter()
        .map(complete_tool)
        .collect();

    let reasoning = options
        .object("reasoning")
        .unless_empty()
        .map(|requested| with_nulls(requested, &["effort", "summary"]));
    let text = options
        .object("text")
        .without(&[])
        .with_defaults(object! { "format": object! { "type": "text" } });

    object! { "tools": tools, "reasoning": reasoning, "text": text }
        .with_defaults(requested)
        .with_defaults(defaults)
}

impl ResponseHead {
    /// Builds the fields for one of the task's responses. `number` is 0 for the first response.
    /// `task` must have been loaded with its input, and the caller must have removed anything that
    /// the client may not see.
    #[must_use]
    pub fn for_task(task: &Task, number: usize) -> Self {
        let id = ResponseId {
            task_id: task.id,
            number,
        };
        let input = TurnInput::from_task(task);
        let original_request = stored_request_fields(&input);
        let previous = match number.checked_sub(1) {
            Some(number) => Json::from_value(&ResponseId { number, ..id }),
            None => original_request.json("previous_response_id"),
        };

        let fields = object! {
            "id": id,
            "object": "response",
            "created_at": task.created_at.unix_ms() / 1_000,
            "model": original_request.string("model").unwrap_or_else(|| task.capability.clone()),
            "previous_response_id": previous,
            "conversation": original_request.string("conversation").map(|name| object! { "id": name }),
        };

        let nullable = [
            "previous_response_id",
            "completed_at",
            "error",
            "incomplete_details",
            "usage",
        ];
        let fields = with_nulls(fields, &nullable)
            .with_defaults(echoed_options(&RESPONSES.fields_in(input.options.as_ref())));
        Self {
            id,
            respondent: respondent_of(task),
            is_queued: task.status == TaskStatus::Pending,
            fields,
        }
    }

    /// Returns whether the task has progressed far enough for this response to exist.
    #[must_use]
    pub fn exists_in(&self, parts: &[StreamPart]) -> bool {
        self.id.number <= rounds_in(parts, self.respondent).len()
    }

    /// Returns whether the task is still writing this response, or is waiting for answers to the
    /// questions that end this response.
    #[must_use]
    pub fn is_current_in(&self, task: &Task, parts: &[StreamPart]) -> bool {
        let is_open = |id: &str| task.open_questions().any(|open| open.id == id);
        let rounds = rounds_in(parts, self.respondent);
        let is_waiting = rounds.get(self.id.number).map(|round| {
            round
                .questions
                .iter()
                .any(|asked| is_open(&asked.question.id))
        });
        !task.status.is_final() && is_waiting.unwrap_or(true)
    }
}
