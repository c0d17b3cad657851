//! OpenAI's Responses API. A task has one response for each time that it asks its client, and one
//! for its end.
//!
//! # Layout
//! * [`request`]: what a client posts; `input`: its items; [`continuation`]: the answers among them
//! * [`references`]: the items that a request names by their ids
//! * [`ids`]: the ids of responses and items; `rounds`: the questions at which responses end
//! * [`encoder`]: parts as events, or as a whole response; `items`: the events of an item;
//!   [`head`]: the other fields
//! * [`decoder`]: a server's events as parts; `prompt`: the relay's `input`; `settings`: options in
//!   the form of chat completions

pub mod continuation;
pub mod decoder;
pub mod encoder;
pub mod head;
pub mod ids;
mod input;
mod items;
mod prompt;
pub mod references;
pub mod request;
mod rounds;
pub(super) mod settings;

use super::extra::Protocol;
use crate::streams::part::Part;

pub const RESPONSES: Protocol = Protocol("responses");

/// The `server_label` of approval requests. The Agents SDK takes them only from a server that is
/// among its tools.
const SERVER_LABEL: &str = "muster";

/// The `phase` of the message that a text belongs to, such as `commentary` or `final_answer`.
pub(super) fn phase_of(part: &Part) -> Option<String> {
    RESPONSES.extra(part).string("phase")
}

/// Whether a stream's client forgets an item that is closed as empty and `incomplete`. The API has
/// no way to say so, and a client that only joins deltas would show a lost worker's text and then
/// the next worker's.
///
/// `helper` is the header `X-Stainless-Helper-Method`. `is_resumable`: the client has asked for a
/// background response, or reads one again, and so follows items.
#[must_use]
pub fn takes_text_back(user_agent: &str, helper: &str, is_resumable: bool) -> bool {
    !user_agent.contains("pydantic-ai/")
        && (is_resumable || helper == "stream" || user_agent.starts_with("Agents/"))
}
