//! OpenAI's Chat Completions API.
//!
//! # Layout
//! * [`request`] parses what a client posts. `client_calls` tracks the tool calls that the client
//!   runs, and `messages` converts messages in both directions.
//! * [`text_reply`] recognises a reply to a question that was shown as text.
//! * [`encoder`] converts parts into chunks, or into one completion. `deltas` merges chunks into
//!   one message.
//! * [`decoder`] lets `muster connect` call a model server, and converts that server's chunks into
//!   parts.

pub(super) mod client_calls;
pub mod decoder;
mod deltas;
pub mod encoder;
pub(super) mod messages;
pub mod request;
pub mod text_reply;

use super::extra::ProtocolName;
use super::follower::error_type_and_message;
use super::history::ChatMessage;
use super::object::{Object, object};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::streams::part::StreamPart;
use crate::tasks::record::TaskOutcome;

const NO_SUCH_ROUTE: &str = "this route is not supported. Use /openai/v1/responses, /openai/v1/chat/completions or \
    /openai/v1/models. Upload files to /api/v1/files. A conversation is created automatically on first use, \
    and has no route for listing or editing items";

pub const OPENAI: ProtocolName = ProtocolName("openai");

/// The request fields that Muster interprets. All other fields are passed to the worker as options.
const REQUEST_FIELDS: &[&str] = &["model", "messages", "stream", "stream_options", "n"];
/// A key in a message's `extra`, which marks the message as a duplicate. A task's input needs one
/// main message, which is normally the user's message at the end of the request. If the request
/// does not end with a user message, all of its messages are stored as earlier context. A marked
/// copy of the last one then serves as the main message.
const CONTEXT_COPY_KEY: &str = "in_context";
/// The field in which a model explains that it refuses to answer. A part that holds a refusal has
/// this field name in its `extra`.
const REFUSAL_FIELD: &str = "refusal";

pub(super) fn is_context_copy(message: &ChatMessage) -> bool {
    message.extra_fields(OPENAI).is_true(CONTEXT_COPY_KEY)
}

pub(super) fn is_model_refusal(part: &StreamPart) -> bool {
    OPENAI.extra_fields(part).text("field") == REFUSAL_FIELD
}

pub(super) fn error_body(kind: &str, code: &str, message: &str, field: Option<&str>) -> Object {
    object! { "error": object! { "message": message, "type": kind, "code": code }.with_nullable("param", field.map(Json::from_value).as_ref()) }
}

/// Returns whether a task failed because a model provider rejected its request as invalid. The
/// statuses 401 and 404 are excluded. They mean that the worker is misconfigured, and the client
/// cannot correct that.
#[must_use]
pub fn is_provider_rejection(ending: &TaskOutcome) -> bool {
    rejects_request(&Object::from_json(Some(&ending.document)).object("details"))
}

/// Like [`is_provider_rejection`], for the `details` of an error.
pub(super) fn rejects_request(details: &Object) -> bool {
    let status = details.json("provider_status");
    matches!(status.as_str(), "400" | "413" | "422")
}

/// Builds the body of the 400 response for a task that a provider rejected. It includes the
/// provider's code, such as `context_length_exceeded`, because clients act on that code.
#[must_use]
pub fn provider_rejection_body(ending: &TaskOutcome) -> Object {
    let (kind, message) = error_type_and_message(ending);
    let details = Object::from_json(Some(&ending.document)).object("details");
    let code = details.string("code").unwrap_or(kind);
    let param = details.string("param");
    error_body("invalid_request_error", &code, &message, param.as_deref())
}

/// Returns the HTTP status and the body for an API error, in OpenAI's format.
#[must_use]
pub fn error_response(refusal: &Refusal) -> (u16, Object) {
    let (status, kind) = match refusal.code.http_status() {
        401 => (401, "authentication_error"),
        403 => (403, "permission_error"),
        422 => (400, "invalid_request_error"),
        429 => (429, "rate_limit_error"),
        status @ 500.. => (status, "server_error"),
        status => (status, "invalid_request_error"),
    };

    let message = match refusal.code {
        ErrorCode::RouteNotFound => NO_SUCH_ROUTE,
        _ => refusal.message_or_default(),
    };
    (
        status,
        error_body(
            kind,
            refusal.code.reason(),
            message,
            refusal.field.as_deref(),
        ),
    )
}

#[must_use]
pub fn model_object(target: &str) -> Object {
    object! { "id": target, "object": "model", "created": 0, "owned_by": "muster" }
}

#[must_use]
pub fn model_list(targets: &[String]) -> Object {
    object! { "object": "list", "data": targets.iter().map(|target| model_object(target)).collect::<Vec<_>>() }
}
