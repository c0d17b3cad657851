//! Converts options between the Responses API and Chat Completions, so that `muster connect` can
//! serve a client of either API with a server of either API.

use super::RESPONSES;
use super::request::{REQUEST_FIELDS, SYSTEM_TEXTS};
use crate::base::json::Json;
use crate::doors::extra::except;
use crate::doors::object::{Object, object};
use crate::doors::relay::Claimed;

/// The options that have the same name and format in both APIs.
const SHARED: &[&str] = &["temperature", "top_p", "parallel_tool_calls"];
/// The options that an end user may set by default.
const OPEN: &[&str] = &[
    "tools",
    "tool_choice",
    "parallel_tool_calls",
    "text",
    "temperature",
    "top_p",
    "presence_penalty",
    "frequency_penalty",
];
/// The options that a client cannot pass on, because the task stores the history and outlives any
/// request.
const OF_RELAY: &[&str] = &["background", "store", SYSTEM_TEXTS];

fn unless_empty(tools: Vec<Object>) -> Option<Vec<Object>> {
    Some(tools).filter(|tools| !tools.is_empty())
}

fn functions(options: &Object) -> impl Iterator<Item = Object> + use<> {
    options
        .objects("tools")
        .into_iter()
        .filter(|tool| tool.kind() == "function")
}

/// Returns the Responses API options that may be sent to a server. An end user may declare only
/// tools that the client runs.
pub fn of_client(relayed: &Claimed) -> Object {
    let options = except(&relayed.options(RESPONSES, REQUEST_FIELDS), OF_RELAY);
    if !relayed.is_of_end_user {
        return options;
    }

    let options = if relayed.end_user_fields.is_some() {
        options
    } else {
        options.only(OPEN)
    };
    options
        .without(&["tools"])
        .with("tools", &unless_empty(functions(&options).collect()))
}

/// Converts a tool, a tool choice or a format for Chat Completions, which nests the fields under
/// the name of the type.
fn nested(flat: &Object) -> Object {
    flat.only(&["type"])
        .with(&flat.kind(), &flat.without(&["type"]).unless_empty())
}

fn flattened(nested: &Object) -> Object {
    nested.only(&["type"]).or(nested.object(&nested.kind()))
}

fn tool_choice(options: &Object, convert: fn(&Object) -> Object) -> Json {
    let named = options.object("tool_choice").unless_empty();
    named.map_or_else(
        || options.json("tool_choice"),
        |choice| Json::of(&convert(&choice)),
    )
}

/// Converts options for Chat Completions. `instructions` is omitted, because it becomes a message.
pub fn to_chat(options: &Object) -> Object {
    object! {
        "tools": unless_empty(functions(options).map(|tool| nested(&tool)).collect()),
        "tool_choice": tool_choice(options, nested),
        "response_format": options.object("text").object("format").unless_empty().as_ref().map(nested),
        "max_tokens": options.get("max_output_tokens"),
        "reasoning_effort": options.object("reasoning").json("effort"),
    }
    .or(options.only(SHARED))
}

pub fn from_chat(options: &Object) -> Object {
    // Tools are strict by default in the Responses API, but not in Chat Completions.
    let tool = |tool: Object| flattened(&tool).or(object! { "strict": false });
    let format = options.object("response_format").unless_empty();
    object! {
        "tools": unless_empty(functions(options).map(tool).collect()),
        "tool_choice": tool_choice(options, flattened),
        "text": format.map(|format| object! { "format": flattened(&format) }),
        "max_output_tokens": options.get("max_completion_tokens").or(options.get("max_tokens")),
        "reasoning": options.get("reasoning_effort").map(|effort| object! { "effort": effort }),
    }
    .or(options.only(SHARED))
}
