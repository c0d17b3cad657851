//! The warnings that the relay (`muster connect`) stores with a task. They report what is lost on
//! the way between the client and the server, such as a request field or the end of an answer.
//!
//! A *part* is one item of a task's output. *Options* are the fields of a client's request that
//! Muster does not interpret itself.

use serde::Serialize;

use super::{EarlyEnd, RelayedTask};
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::protocol_endpoints::a2a::{A2A, relayed_artifact};
use crate::protocol_endpoints::ag_ui::AG_UI;
use crate::protocol_endpoints::ai_sdk::AI_SDK;
use crate::protocol_endpoints::history::Turn;
use crate::protocol_endpoints::object::Object;
use crate::protocol_endpoints::openai::OPENAI;
use crate::protocol_endpoints::responses::RESPONSES;
use crate::protocol_endpoints::responses::request::SYSTEM_TEXTS;
use crate::streams::part::StreamPart;

/// The options that control the exchange between the client and Muster. No server needs them.
const EXCHANGE_OPTIONS: &[&str] = &[
    "background",
    "configuration",
    "include",
    "protocolVersion",
    "store",
    "trigger",
    SYSTEM_TEXTS,
];
/// A request can have thousands of fields, but a warning has room for only a few names.
const CHECKED_OPTIONS_MAX: usize = 100;
const NAME_CHARS_MAX: usize = 40;

/// A warning, in the format of a worker's `renew` request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RelayWarning {
    code: &'static str,
    message: String,
    remedy: &'static str,
}

impl RelayWarning {
    /// Returns a warning if some of the client's options do not reach the server. `build_body`
    /// builds the request for the server.
    #[must_use]
    pub fn for_options(
        relayed: &RelayedTask,
        build_body: impl Fn(&RelayedTask) -> Object,
    ) -> Option<Self> {
        let names = ignored_options(relayed, build_body);
        if names.is_empty() {
            return None;
        }

        let remedy = if relayed.is_from_end_user {
            "Remove these fields from the request. If the client and the server use the same \
             protocol, you can allow them with `muster connect --end-user-fields`."
        } else {
            "Remove these fields from the request, or call the endpoint of the server's own protocol."
        };
        Some(Self {
            code: "option_ignored",
            message: format!(
                "The relay did not forward these request fields to the server: {}.",
                names.join(", ")
            ),
            remedy,
        })
    }

    /// Returns a warning if the server does not get the whole content of the earlier turns.
    #[must_use]
    pub fn for_history(relayed: &RelayedTask) -> Option<Self> {
        relayed.has_shortened_history().then(|| Self {
            code: "history_shortened",
            message:
                "The request for the server omits a file or part of a long text, because that \
                      content may have made an earlier turn fail."
                    .into(),
            remedy: "If the model needs that content, send it again.",
        })
    }

    /// Returns a warning if this part of a response shows that clients get a damaged answer.
    #[must_use]
    pub fn for_part(part: &StreamPart) -> Option<Self> {
        if EarlyEnd::find_in_parts(std::slice::from_ref(part)) == Some(EarlyEnd::TokenLimit) {
            return Some(Self {
                code: "answer_truncated",
                message: "The model reached its token limit, so the answer is incomplete.".into(),
                remedy: "Raise the token limit, or shorten the history with `muster connect --history`.",
            });
        }

        let replaces_text =
            part.is_answer_text() && relayed_artifact(part).is_some_and(|(_, replaces)| replaces);
        replaces_text.then(|| Self {
            code: "output_not_taken_back",
            message: "The A2A server replaced an artifact that it had already sent. A client that \
                      cannot retract streamed text has received both versions."
                .into(),
            remedy: "Read the answer without streaming, or make the server append to its artifact.",
        })
    }

    /// The warning for a model server's response that has no token counts.
    #[must_use]
    pub fn usage_missing() -> Self {
        Self {
            code: "usage_missing",
            message: "A response of the model server had no usage, so its tokens do not count \
                      towards any budget."
                .into(),
            remedy: "Turn on usage reporting in the model server. If the response was interrupted, \
                     see the provider's bill.",
        }
    }

    /// The warning for a task with a budget, if an agent server has reported no usage for it.
    #[must_use]
    pub fn budget_without_usage() -> Self {
        Self {
            code: "usage_missing",
            message:
                "A budget applies to the task, but the relayed server reported no usage, so its \
                      tokens do not count towards that budget."
                    .into(),
            remedy: "Make the server report its usage with POST /api/v1/tasks/<id>/usage. The id is in \
                     the header Muster-Task.",
        }
    }
}

/// Returns the names of the options that have no effect on the request for the server.
///
/// Each pair of protocols has its own rules, and end users have further ones. Instead of repeating
/// those rules, this function builds a request with each single option, and compares it with a
/// request that has none.
fn ignored_options(
    relayed: &RelayedTask,
    build_body: impl Fn(&RelayedTask) -> Object,
) -> Vec<String> {
    let body_with = |options: Option<Json>| {
        build_body(&RelayedTask {
            earlier_turns: Vec::new(),
            turn: Turn {
                id: relayed.turn.id,
                status: None,
                message: None,
                context: None,
                options,
                parts: Vec::new(),
            },
            thread_id: relayed.thread_id.clone(),
            attempt: relayed.attempt,
            is_from_end_user: relayed.is_from_end_user,
            allowed_end_user_options: relayed.allowed_end_user_options.clone(),
        })
    };
    let plain_body = body_with(None);

    let mut names = Vec::new();
    for protocol in [AI_SDK, AG_UI, A2A, OPENAI, RESPONSES] {
        let options = protocol.fields_in(relayed.turn.options.as_ref());
        for (name, value) in options.fields().take(CHECKED_OPTIONS_MAX) {
            // Clients send empty values for the features that they do not use.
            let is_empty = matches!(value.as_str(), "null" | "[]" | "{}" | "\"\"");
            if is_empty || EXCHANGE_OPTIONS.contains(&name) {
                continue;
            }

            let single_option = protocol.wrap(Object::default().with(name, value));
            if body_with(single_option) == plain_body {
                names.push(truncate_middle(name, NAME_CHARS_MAX).into_owned());
            }
        }
    }

    names
}
