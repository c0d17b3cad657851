//! The warnings that the relay (`muster connect`) stores with a task. They report what is lost on
//! the way between the client and the server, such as a request field or the end of an answer.

use serde::Serialize;

use super::{ANSWER_TRUNCATED, EarlyEnd, RelayFailure, RelayedTask};
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::protocol_endpoints::a2a::A2A;
use crate::protocol_endpoints::ag_ui::AG_UI;
use crate::protocol_endpoints::ai_sdk::AI_SDK;
use crate::protocol_endpoints::history::Turn;
use crate::protocol_endpoints::object::{Object, as_text};
use crate::protocol_endpoints::openai::{OPENAI, messages};
use crate::protocol_endpoints::responses::request::SYSTEM_TEXTS;
use crate::protocol_endpoints::responses::{RESPONSES, prompt};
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

    /// Returns a warning if a Chat Completions server does not get one of the task's attachments.
    #[must_use]
    pub fn for_chat_attachments(relayed: &RelayedTask) -> Option<Self> {
        let turn = &relayed.turn;
        let context_parts = turn.context.iter().flatten().flat_map(|sent| &sent.parts);
        let omits_result_file = context_parts.chain(&turn.parts).any(is_result_with_file);
        let omits_input_file =
            input_parts(turn).any(|part| messages::omits_attachment(part, relayed));
        (omits_result_file || omits_input_file).then(Self::attachment_omitted)
    }

    /// Returns a warning if a Responses server does not get one of the task's attachments.
    #[must_use]
    pub fn for_responses_attachments(relayed: &RelayedTask) -> Option<Self> {
        input_parts(&relayed.turn)
            .any(|part| prompt::omits_attachment(part, relayed))
            .then(Self::attachment_omitted)
    }

    fn attachment_omitted() -> Self {
        Self {
            code: "history_shortened",
            message: "The model cannot read a file of this request, because the relay cannot send \
                      that file in the server's protocol."
                .into(),
            remedy: "Attach the content to a user message, as an image, a PDF or a text file.",
        }
    }

    /// The warning for an answer that needs more requests than `--steps` allows.
    #[must_use]
    pub fn steps_used_up() -> Self {
        Self {
            code: ANSWER_TRUNCATED,
            message: "The relay has sent as many requests as --steps allows, so the model has not \
                      seen the last tool results."
                .into(),
            remedy: "Run `muster connect` with a higher --steps.",
        }
    }

    /// The warning for a model that has not answered after its tools ran, if `--steps` was not given.
    #[must_use]
    pub fn ended_after_tools() -> Self {
        Self {
            code: ANSWER_TRUNCATED,
            message: "The server's response ended with tool results. The relay sends no follow-up \
                 request by default, so the model has not answered."
                .into(),
            remedy: "Set `stopWhen` in your route, or run `muster connect` with a higher --steps. If \
                     the tool results are the answer, pass --steps 1.",
        }
    }

    /// The warning for an attempt that fails while an agent server may be running a tool.
    #[must_use]
    pub fn tool_interrupted() -> Self {
        Self {
            code: "tool_repeated",
            message:
                "The server's response failed before a tool's result was saved. The tool may have \
                 run, and the task's next try can run it again."
                    .into(),
            remedy: "Check whether the tool's effect has happened twice. Build the tool's idempotency \
                     key from the header Muster-Work-Id, the tool's name and its arguments.",
        }
    }

    /// Returns a warning if this part of a response says that the model has reached its token limit.
    #[must_use]
    pub fn for_token_limit(part: &StreamPart) -> Option<Self> {
        let early_end = EarlyEnd::find_in_parts(std::slice::from_ref(part));
        (early_end == Some(EarlyEnd::TokenLimit)).then(|| Self {
            code: ANSWER_TRUNCATED,
            message: "The model reached its token limit, so the answer is incomplete.".into(),
            remedy: "Raise the token limit, or shorten the history with `muster connect --history`.",
        })
    }

    /// Converts the warning to an error that ends the task without a retry.
    #[must_use]
    pub fn into_failure(self) -> RelayFailure {
        RelayFailure::permanent(self.code, format!("{} {}", self.message, self.remedy))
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

/// Returns the parts that the client has sent with this turn, except for the assistant's messages.
fn input_parts(turn: &Turn) -> impl Iterator<Item = &StreamPart> {
    let sent = turn.context.iter().flatten().chain(&turn.message);
    sent.filter(|message| message.role != "assistant")
        .flat_map(|message| &message.parts)
}

/// Returns whether a part is a tool's result in which a Responses or AG-UI client has put a file.
fn is_result_with_file(part: &StreamPart) -> bool {
    let Some(result) = part.get("value").or_else(|| part.get("output")) else {
        return false;
    };

    let items: Vec<Object> = serde_json::from_str(&as_text(result)).unwrap_or_default();
    items.iter().any(|item| match &*item.kind() {
        "input_image" | "input_file" => true,
        "image" => item.object("source").has("value"),
        _ => false,
    })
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
            let body = body_with(single_option);
            // The relay may remove only some of the tools, such as an end user's web search.
            let lacks_tools =
                name == "tools" && body.objects(name).len() < options.objects(name).len();
            if body == plain_body || lacks_tools {
                names.push(truncate_middle(name, NAME_CHARS_MAX).into_owned());
            }
        }
    }

    names
}
