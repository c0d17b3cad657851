//! OpenAI's chat completions.
//!
//! # Layout
//! * [`request`]: what a client posts; `rounds`: the calls that it runs; `messages`: a message in
//!   both directions
//! * [`encoder`]: parts as chunks, or as one completion; `deltas`: chunks as one message
//! * [`decoder`]: the relay's request, and a model server's chunks as parts

pub mod decoder;
mod deltas;
pub mod encoder;
pub(super) mod messages;
pub mod request;
pub(super) mod rounds;

use super::extra::Protocol;
use super::follower::failure;
use super::history::Message;
use super::object::{Object, object};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::streams::part::Part;
use crate::tasks::record::Ending;

const NO_SUCH_ROUTE: &str = "this route is not supported. Use /openai/v1/responses, /openai/v1/chat/completions or \
    /openai/v1/models. Upload files to /api/v1/files. A conversation is created automatically on first use, \
    and has no route for listing or editing items";

pub const OPENAI: Protocol = Protocol("openai");

/// The fields of a request that are no options.
const REQUEST_FIELDS: &[&str] = &["model", "messages", "stream", "stream_options", "n"];
/// Marks a task's message as a copy of its context's last message, for a request that does not end
/// with the user's.
const IN_CONTEXT: &str = "in_context";
/// The field in which a model refuses. The part with that text names the field in its `extra`.
const REFUSAL: &str = "refusal";

pub(super) fn is_copy(message: &Message) -> bool {
    message.extra(OPENAI).is(IN_CONTEXT)
}

pub(super) fn is_refusal(part: &Part) -> bool {
    OPENAI.extra(part).text("field") == REFUSAL
}

pub(super) fn error(kind: &str, code: &str, message: &str, field: Option<&str>) -> Object {
    object! { "error": object! { "message": message, "type": kind, "code": code }.with_nullable("param", field.map(Json::of).as_ref()) }
}

/// Whether a task that did not complete has failed because a provider found its request invalid. A
/// provider's 401 or 404 is about the worker's settings, which the client cannot correct.
#[must_use]
pub fn is_rejection(ending: &Ending) -> bool {
    let status = Object::of(Some(&ending.document))
        .object("details")
        .json("provider_status");
    matches!(status.as_str(), "400" | "413" | "422")
}

/// The body of the 400 for such a task. Clients act on the provider's code, such as
/// `context_length_exceeded`.
#[must_use]
pub fn rejection(ending: &Ending) -> Object {
    let (kind, message) = failure(ending);
    let details = Object::of(Some(&ending.document)).object("details");
    let code = details.string("code").unwrap_or(kind);
    let param = details.string("param");
    error("invalid_request_error", &code, &message, param.as_deref())
}

/// The status and the body of a refusal.
#[must_use]
pub fn refused(refusal: &Refusal) -> (u16, Object) {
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
        _ => refusal.sentence(),
    };
    (
        status,
        error(
            kind,
            refusal.code.reason(),
            message,
            refusal.field.as_deref(),
        ),
    )
}

#[must_use]
pub fn model(target: &str) -> Object {
    object! { "id": target, "object": "model", "created": 0, "owned_by": "muster" }
}

#[must_use]
pub fn models(targets: &[String]) -> Object {
    object! { "object": "list", "data": targets.iter().map(|target| model(target)).collect::<Vec<_>>() }
}
