//! The UI message stream of Vercel's AI SDK, which `useChat` reads.
//!
//! # Layout
//! * [`request`]: what the client posts; `client_copy`: the parts that the client has already
//! * [`encoder`]: parts as events, with `calls` and `content`
//! * [`messages`]: history, built from those events as the client would
//! * [`decoder`]: the relay's request, and a server's events as parts; `prompt`: that request's
//!   messages

mod calls;
mod client_copy;
mod content;
pub mod decoder;
pub mod encoder;
pub mod messages;
mod prompt;
pub mod request;

use super::extra::Protocol;
use super::object::Object;

pub const AI_SDK: Protocol = Protocol("ai-sdk");

/// The fields of a request that are no options.
const REQUEST_FIELDS: &[&str] = &["id", "messages", "message", "messageId", "trigger"];
const SUBMIT: &str = "submit-message";
const REGENERATE: &str = "regenerate-message";

fn is_tool(ui_part: &Object) -> bool {
    ui_part.kind().starts_with("tool-") || ui_part.kind() == "dynamic-tool"
}
