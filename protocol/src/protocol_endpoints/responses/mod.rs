//! OpenAI's Responses API.
//!
//! One task can produce several responses. A response ends each time the task asks its client a
//! question, and the last response ends with the task. The group of questions with which a response
//! ends is called a *round*.
//!
//! # Layout
//! * [`request`] parses what a client posts, `input` parses the request's items, and
//!   [`continuation`] finds the answers among them.
//! * [`references`] resolves the items that a request refers to by id.
//! * [`ids`] formats the ids of responses and items. `rounds` finds the questions at which
//!   responses end.
//! * [`encoder`] converts parts into events, or into a complete response. `items` writes the events
//!   of one item, and [`head`] provides the response's other fields.
//! * [`decoder`] lets `muster connect` call a Responses server, and converts that server's events
//!   into parts. `prompt` builds the `input` of that call, and `settings` converts options to and
//!   from those of Chat Completions.

pub mod continuation;
pub mod decoder;
pub mod encoder;
pub mod head;
pub mod ids;
mod input;
mod items;
pub(super) mod prompt;
pub mod references;
pub mod request;
mod rounds;
pub(super) mod settings;

use super::extra::ProtocolName;
use crate::streams::part::StreamPart;

pub const RESPONSES: ProtocolName = ProtocolName("responses");

/// The `server_label` of approval requests. OpenAI's Agents SDK accepts an approval request only if
/// the client has listed a server with this label among its tools.
const SERVER_LABEL: &str = "muster";

/// Returns the `phase` of the message that a text belongs to, such as `commentary` or
/// `final_answer`.
pub(super) fn phase_of(part: &StreamPart) -> Option<String> {
    RESPONSES.extra_fields(part).string("phase")
}

/// Guesses whether a streaming client can discard text that it has already received.
///
/// When a worker crashes, Muster *retracts* the worker's text: it closes the text's output item as
/// empty and `incomplete`. A client that tracks items then discards the text. A client that only
/// concatenates deltas would show the crashed worker's text, followed by the next worker's. Muster
/// has to guess, because the API gives a client no way to declare how it reads the stream.
///
/// `helper_method` is the value of the header `X-Stainless-Helper-Method`. `is_resumable` is true
/// if the client has requested a background response, or is reading a response again. Such a client
/// is assumed to track items.
#[must_use]
pub fn supports_retraction(user_agent: &str, helper_method: &str, is_resumable: bool) -> bool {
    !user_agent.contains("pydantic-ai/")
        && (is_resumable || helper_method == "stream" || user_agent.starts_with("Agents/"))
}
