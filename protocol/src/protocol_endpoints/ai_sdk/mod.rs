//! The UI message stream protocol of Vercel's AI SDK, which the `useChat` hook uses.
//!
//! # Layout
//! * [`request`] parses what the client posts, and `client_copy` tracks the parts that the client
//!   already has.
//! * [`encoder`] converts parts into events, with the help of `calls` and `content`.
//! * [`messages`] builds the history from the same events, as a client would.
//! * [`lease`] reads a device's request to run a client-side tool.
//! * [`decoder`] lets `muster connect` call an AI SDK server, and converts that server's events
//!   into parts. `prompt` prepares the messages for that call.

mod calls;
mod client_copy;
mod content;
pub mod decoder;
pub mod encoder;
pub mod lease;
pub mod messages;
mod prompt;
pub mod request;

use super::extra::ProtocolName;
use super::object::Object;

pub const AI_SDK: ProtocolName = ProtocolName("ai-sdk");

/// The request fields that Muster interprets. All other fields are passed to the worker as options.
const REQUEST_FIELDS: &[&str] = &["id", "messages", "message", "messageId", "trigger"];
const SUBMIT_TRIGGER: &str = "submit-message";
const REGENERATE_TRIGGER: &str = "regenerate-message";

fn is_tool_part(ui_part: &Object) -> bool {
    ui_part.kind().starts_with("tool-") || ui_part.kind() == "dynamic-tool"
}
