//! Converts options between the Responses API and Chat Completions, so that `muster connect` also
//! works when the client uses one of these APIs and the server uses the other.

use super::RESPONSES;
use super::request::{REQUEST_FIELDS, SYSTEM_TEXTS};
use crate::base::json::Json;
use crate::protocol_endpoints::extra::without_reserved_fields;
use crate::protocol_endpoints::object::{Object, object};
use crate::protocol_endpoints::relay::RelayedTask;

/// The options that have the same name and format in both APIs.
const SHARED_OPTIONS: &[&str] = &["temperature", "top_p", "parallel_tool_calls"];
/// The options that an end user may set by default.
const END_USER_OPTIONS: &[&str] = &[
    "tools",
    "tool_choice",
    "parallel_tool_calls",
    "text",
    "temperature",
    "top_p",
    "presence_penalty",
    "frequency_penalty",
];
/// The options that are never forwarded to the server. They control storage and background runs,
/// which Muster handles itself.
const RESERVED_OPTIONS: &[&str] = &["background", "store", SYSTEM_TEXTS];

fn unless_empty(tools: Vec<Object>) -> Option<Vec<Object>> {
    Some(tools).filter(|tools| !tools.is_empty())
}

fn function_tools(options: &Object) -> impl Iterator<Item = Object> + use<> {
    options
        .objects("tools")
        .into_iter()
        .filter(|tool| tool.kind() == "function")
}

/// Returns the Responses API options that may be sent to a server. An end user may declare only
/// tools that the client runs.
pub fn client_options(relayed: &RelayedTask) -> Object {
    let options = without_reserved_fields(
        &relayed.allowed_options(RESPONSES, REQUEST_FIELDS),
        RESERVED_OPTIONS,
    );
    if !relayed.is_from_end_user {
        return options;
    }

    let options = if relayed.allowed_end_user_options.is_some() {
        options
    } else {
        options.only(END_USER_OPTIONS)
    };
    options
        .without(&["tools"])
        .with("tools", &unless_empty(function_tools(&options).collect()))
}

/// Converts a tool, a tool choice or a format to the shape that Chat Completions uses. For example,
/// `{"type": "function", "name": …}` becomes `{"type": "function", "function": {"name": …}}`.
fn nested(flat: &Object) -> Object {
    flat.only(&["type"])
        .with(&flat.kind(), &flat.without(&["type"]).unless_empty())
}

fn flattened(nested: &Object) -> Object {
    nested
        .only(&["type"])
        .with_defaults(nested.object(&nested.kind()))
}

fn tool_choice(options: &Object, convert: fn(&Object) -> Object) -> Json {
    let named = options.object("tool_choice").unless_empty();
    named.map_or_else(
        || options.json("tool_choice"),
        |choice| Json::from_value(&convert(&choice)),
    )
}

/// Converts options for Chat Completions. `instructions` is omitted, because it becomes a message.
pub fn to_chat(options: &Object) -> Object {
    object! {
        "tools": unless_empty(function_tools(options).map(|tool| nested(&tool)).collect()),
        "tool_choice": tool_choice(options, nested),
        "response_format": options.object("text").object("format").unless_empty().as_ref().map(nested),
        "max_tokens": options.get("max_output_tokens"),
        "reasoning_effort": options.object("reasoning").json("effort"),
    }
    .with_defaults(options.only(SHARED_OPTIONS))
}

pub fn from_chat(options: &Object) -> Object {
    // Tools are strict by default in the Responses API, but not in Chat Completions.
    let tool = |tool: Object| flattened(&tool).with_defaults(object! { "strict": false });
    let format = options.object("response_format").unless_empty();
    object! {
        "tools": unless_empty(function_tools(options).map(tool).collect()),
        "tool_choice": tool_choice(options, flattened),
        "text": format.map(|format| object! { "format": flattened(&format) }),
        "max_output_tokens": options.get("max_completion_tokens").or(options.get("max_tokens")),
        "reasoning": options.get("reasoning_effort").map(|effort| object! { "effort": effort }),
    }
    .with_defaults(options.only(SHARED_OPTIONS))
}
