//! Validates JSON-RPC messages before the `rmcp` crate parses them, and builds JSON-RPC errors.
//! Without this validation, `rmcp` would answer some invalid messages with plain text, or with an
//! error that the MCP specification does not allow.

use std::borrow::Cow;

use axum::body::Body;
use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderValue};
use http::{Request, Response, StatusCode};
use muster_protocol::base::error_code::{ErrorCode, Refusal};
use muster_protocol::base::json::{Json, is_nested_deeper_than, without_lone_surrogates};
use rmcp::model::RequestId;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::protocol_endpoints::with_error_headers;

/// JSON-RPC 2.0 error codes; -32000 to -32099 are server-defined.
const PARSE_ERROR: i32 = -32_700;
const INVALID_REQUEST: i32 = -32_600;
const METHOD_NOT_FOUND: i32 = -32_601;
const INVALID_PARAMS: i32 = -32_602;
const SERVER_ERROR: i32 = -32_000;
const NO_SESSION: i32 = -32_001;

/// The generation of MCP that a message uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum McpGeneration {
    /// Up to 2025-11-25: `initialize`, and sessions.
    Sessions,
    /// From 2026-07-28 on: every request stands alone.
    Stateless,
    /// Like `Stateless`, with the Tasks extension.
    Tasks,
}

#[derive(Deserialize)]
struct JsonRpcMessage<'a> {
    #[serde(borrow, default)]
    jsonrpc: Option<Cow<'a, str>>,
    #[serde(borrow, default, deserialize_with = "deserialize_present")]
    id: Option<&'a RawValue>,
    #[serde(borrow, default)]
    method: Option<Cow<'a, str>>,
    #[serde(borrow, default)]
    params: Option<&'a RawValue>,
    #[serde(borrow, default)]
    result: Option<&'a RawValue>,
    #[serde(borrow, default)]
    error: Option<&'a RawValue>,
}

/// Distinguishes an explicit `null`, which is an invalid id, from a missing field.
fn deserialize_present<'de: 'a, 'a, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<&'a RawValue>, D::Error> {
    <&RawValue>::deserialize(deserializer).map(Some)
}

/// The parameters of a tool's call.
#[derive(Deserialize)]
struct ToolCallParams<'a> {
    #[serde(borrow)]
    name: Option<&'a RawValue>,
    #[serde(borrow, default)]
    arguments: Option<&'a RawValue>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JsonRpcKind {
    /// The message opens a session.
    Initialize,
    /// The message calls a tool.
    Call,
    /// The message calls an unsupported method. This kind occurs only in protocol versions that
    /// have sessions. In the stateless versions, validation already rejects an unsupported method.
    Unknown,
    Other,
}

/// A request extension that holds the arguments of a tool call as raw JSON. Handlers use it because
/// rmcp's parsed arguments lose the order of keys.
#[derive(Clone)]
pub(super) struct RawToolArguments(pub Json);

/// Supported methods. Prompts, resources, completion and logging are neither declared nor served.
const SUPPORTED_METHODS: &[(&str, &[McpGeneration])] = &[
    ("initialize", &[McpGeneration::Sessions]),
    ("ping", &[McpGeneration::Sessions]),
    (
        "server/discover",
        &[
            McpGeneration::Sessions,
            McpGeneration::Stateless,
            McpGeneration::Tasks,
        ],
    ),
    (
        "tools/list",
        &[
            McpGeneration::Sessions,
            McpGeneration::Stateless,
            McpGeneration::Tasks,
        ],
    ),
    (
        "tools/call",
        &[
            McpGeneration::Sessions,
            McpGeneration::Stateless,
            McpGeneration::Tasks,
        ],
    ),
    ("tasks/get", &[McpGeneration::Tasks]),
    ("tasks/update", &[McpGeneration::Tasks]),
    ("tasks/cancel", &[McpGeneration::Tasks]),
];
/// The standard JSON-RPC message.
pub(super) const NO_SUCH_METHOD: &str = "Method not found";

/// The error for a message that is not passed to rmcp.
#[derive(Debug)]
pub struct RejectedMessage {
    pub status: StatusCode,
    /// The message's raw id, if any.
    pub id: Option<Box<RawValue>>,
    pub code: i32,
    pub message: &'static str,
}

/// The request body as the client sent it, for handlers that need the original text. This copy
/// exists only if the body contained an unpaired UTF-16 surrogate (half of a character). `rmcp`
/// rejects JSON with such surrogates, so they are removed from the body that `rmcp` sees.
#[derive(Clone)]
pub(super) struct OriginalBody(Bytes);

impl OriginalBody {
    /// Returns the raw arguments of the tool call in the body.
    pub fn arguments(&self) -> Option<&str> {
        #[derive(Deserialize)]
        struct Message<'a> {
            #[serde(borrow)]
            params: ToolCallParams<'a>,
        }
        serde_json::from_slice::<Message<'_>>(&self.0)
            .ok()?
            .params
            .arguments
            .map(RawValue::get)
    }
}

/// Validates and classifies a body, and normalizes it for rmcp.
pub(super) fn check(
    request: &mut Request<Bytes>,
    generation: McpGeneration,
    depth_max: usize,
) -> Result<JsonRpcKind, Box<Response<Body>>> {
    let (kind, normalized_body) =
        read(request.body(), generation, depth_max).map_err(|rejected| {
            let RejectedMessage {
                status,
                id,
                code,
                message,
            } = rejected;
            Box::new(error(status, id.as_deref(), code, message))
        })?;
    if let Some(normalized_body) = normalized_body {
        let original_body = std::mem::replace(request.body_mut(), normalized_body);
        request.extensions_mut().insert(OriginalBody(original_body));
    }

    if kind == JsonRpcKind::Call
        && let Some((_name, arguments)) = tool_call(request.body())
    {
        let arguments = RawToolArguments(Json::from_raw(arguments));
        request.extensions_mut().insert(arguments);
    }
    Ok(kind)
}

/// Returns the tool's name and its raw arguments, if the body is a tool call that has both.
pub(super) fn tool_call(body: &[u8]) -> Option<(String, &RawValue)> {
    let envelope: JsonRpcMessage<'_> = serde_json::from_slice(body).ok()?;
    if envelope.method.as_deref() != Some("tools/call") {
        return None;
    }

    let call: ToolCallParams<'_> = serde_json::from_str(envelope.params?.get()).ok()?;
    let name = serde_json::from_str(call.name?.get()).ok()?;
    Some((name, call.arguments?))
}

/// Returns the id of the request that the body cancels, if the body is a `notifications/cancelled`.
pub(super) fn cancelled_request_id(body: &[u8]) -> Option<RequestId> {
    #[derive(Deserialize)]
    #[serde(rename_all = "camelCase")]
    struct CancelledParams {
        request_id: RequestId,
    }

    let envelope: JsonRpcMessage<'_> = serde_json::from_slice(body).ok()?;
    if envelope.method.as_deref() != Some("notifications/cancelled") {
        return None;
    }

    let params: CancelledParams = serde_json::from_str(envelope.params?.get()).ok()?;
    Some(params.request_id)
}

/// The raw id of a validated request.
pub(super) fn request_id(body: &[u8]) -> Option<Box<RawValue>> {
    serde_json::from_slice::<JsonRpcMessage<'_>>(body)
        .ok()?
        .id
        .map(ToOwned::to_owned)
}

pub(super) fn unknown_method(body: &[u8]) -> Response<Body> {
    error(
        StatusCode::OK,
        request_id(body).as_deref(),
        METHOD_NOT_FOUND,
        NO_SUCH_METHOD,
    )
}

/// Classifies a body. Also returns its normalized form, if that differs.
pub fn read(
    body: &[u8],
    generation: McpGeneration,
    depth_max: usize,
) -> Result<(JsonRpcKind, Option<Bytes>), RejectedMessage> {
    let fail = |code, message| {
        Err(RejectedMessage {
            status: StatusCode::BAD_REQUEST,
            id: None,
            code,
            message,
        })
    };

    let Ok(text) = std::str::from_utf8(body) else {
        return fail(PARSE_ERROR, "the body is not UTF-8");
    };
    if is_nested_deeper_than(body, depth_max) {
        return fail(PARSE_ERROR, "the JSON in the body is nested too deeply");
    }

    let clean = without_lone_surrogates(text);
    if serde_json::from_str::<serde::de::IgnoredAny>(&clean).is_err() {
        return fail(PARSE_ERROR, "the body is not JSON");
    }

    match clean.trim_start().as_bytes().first() {
        Some(b'{') => {}
        Some(b'[') => {
            return fail(
                INVALID_REQUEST,
                "batches are unsupported: send one message at a time",
            );
        }
        _ => return fail(INVALID_REQUEST, "a JSON-RPC message must be an object"),
    }

    let kind = match serde_json::from_str::<JsonRpcMessage<'_>>(&clean) {
        Ok(envelope) => classify(&envelope, generation)?,
        Err(_) => return fail(INVALID_REQUEST, "not a JSON-RPC message"),
    };
    let clean = match clean {
        Cow::Owned(clean) => Some(clean.into()),
        Cow::Borrowed(_) => None,
    };
    Ok((kind, clean))
}

fn classify(
    envelope: &JsonRpcMessage<'_>,
    generation: McpGeneration,
) -> Result<JsonRpcKind, RejectedMessage> {
    let refuse = |status, id: Option<&RawValue>, code, message| {
        Err(RejectedMessage {
            status,
            id: id.map(ToOwned::to_owned),
            code,
            message,
        })
    };

    let has_valid_id = envelope.id.is_none_or(|id| {
        let text = id.get();
        text.starts_with('"') || text.parse::<i64>().is_ok()
    });
    let is_response = envelope.result.is_some() || envelope.error.is_some();
    if envelope.jsonrpc.as_deref() != Some("2.0")
        || !has_valid_id
        || envelope.method.is_none() && !is_response
    {
        return refuse(
            StatusCode::BAD_REQUEST,
            None,
            INVALID_REQUEST,
            "not a JSON-RPC 2.0 message",
        );
    }

    let Some(method) = envelope.method.as_deref() else {
        return Ok(JsonRpcKind::Other);
    };

    // Notifications get no response, even for unknown methods.
    let is_notification = envelope.id.is_none() && method != "initialize";
    let is_supported = is_notification
        || SUPPORTED_METHODS
            .iter()
            .any(|(name, generations)| *name == method && generations.contains(&generation));

    match (method, generation) {
        _ if !is_supported && generation == McpGeneration::Sessions => Ok(JsonRpcKind::Unknown),
        _ if !is_supported => refuse(
            StatusCode::NOT_FOUND,
            envelope.id,
            METHOD_NOT_FOUND,
            NO_SUCH_METHOD,
        ),
        ("initialize", _) => Ok(JsonRpcKind::Initialize),
        ("tools/call", _) if is_valid_tool_call(envelope.params) => Ok(JsonRpcKind::Call),
        ("tools/call", _) => {
            let message = "the tool call is invalid: specify the tool's name, and pass its arguments as an object";
            refuse(
                StatusCode::BAD_REQUEST,
                envelope.id,
                INVALID_PARAMS,
                message,
            )
        }
        _ => Ok(JsonRpcKind::Other),
    }
}

fn is_valid_tool_call(params: Option<&RawValue>) -> bool {
    let Some(params) = params.filter(|params| params.get().starts_with('{')) else {
        return false;
    };
    serde_json::from_str::<ToolCallParams<'_>>(params.get()).is_ok_and(|call| {
        call.name.is_some_and(|name| name.get().starts_with('"'))
            && call
                .arguments
                .is_none_or(|arguments| arguments.get().starts_with('{'))
    })
}

/// The response if the node shuts down before the request completes.
pub(super) fn shutdown_response() -> Response<Body> {
    error_response(&ErrorCode::Draining.into())
}

/// The response to a malformed message.
pub(super) fn malformed_message_response() -> Response<Body> {
    error(
        StatusCode::BAD_REQUEST,
        None,
        INVALID_REQUEST,
        "not a JSON-RPC message",
    )
}

/// Returns the error for an unknown session. The message must not change, because clients match on
/// its text.
pub(super) fn unknown_session_response(refusal: &Refusal) -> Response<Body> {
    if refusal.code != ErrorCode::NotFound {
        return error_response(refusal);
    }
    let data = refusal.response();
    json_response(
        StatusCode::NOT_FOUND,
        &JsonRpcErrorResponse::new(None, NO_SESSION, "Session not found", Some(&data)),
    )
}

/// Builds a JSON-RPC error response. Its HTTP status is 200, because some clients end their session
/// on any other status. Returns `None` if `body` is not a JSON-RPC request.
pub(super) fn in_session_error_response(body: &[u8], refusal: &Refusal) -> Option<Response<Body>> {
    let message: JsonRpcMessage<'_> = serde_json::from_slice(body).ok()?;
    let id = message
        .id
        .filter(|id| message.method.is_some() && id.get() != "null")?;
    let data = refusal.response();
    Some(json_response(
        StatusCode::OK,
        &JsonRpcErrorResponse::new(Some(id), SERVER_ERROR, refusal.code.reason(), Some(&data)),
    ))
}

/// A JSON-RPC error with the HTTP status of its code.
pub(super) fn error_response(refusal: &Refusal) -> Response<Body> {
    let status = StatusCode::from_u16(refusal.code.http_status())
        .unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let reason = refusal.code.reason();
    let message = refusal
        .message
        .as_ref()
        .map_or_else(|| reason.to_owned(), |detail| format!("{reason}: {detail}"));

    let data = refusal.response();
    with_error_headers(
        json_response(
            status,
            &JsonRpcErrorResponse::new(None, SERVER_ERROR, &message, Some(&data)),
        ),
        refusal,
    )
}

/// A JSON-RPC error response.
#[derive(Serialize)]
struct JsonRpcErrorResponse<'a> {
    jsonrpc: &'static str,
    id: Option<&'a RawValue>,
    error: JsonRpcError<'a>,
}

#[derive(Serialize)]
struct JsonRpcError<'a> {
    code: i32,
    message: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    data: Option<&'a Json>,
}

impl<'a> JsonRpcErrorResponse<'a> {
    const fn new(
        id: Option<&'a RawValue>,
        code: i32,
        message: &'a str,
        data: Option<&'a Json>,
    ) -> Self {
        Self {
            jsonrpc: "2.0",
            id,
            error: JsonRpcError {
                code,
                message,
                data,
            },
        }
    }
}

fn error(status: StatusCode, id: Option<&RawValue>, code: i32, message: &str) -> Response<Body> {
    json_response(status, &JsonRpcErrorResponse::new(id, code, message, None))
}

fn json_response(status: StatusCode, error_response: &JsonRpcErrorResponse<'_>) -> Response<Body> {
    let mut response = Response::new(Body::from(Json::from_value(error_response).bytes()));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check_text(body: &str, generation: McpGeneration) -> Result<JsonRpcKind, u16> {
        let mut request = Request::new(Bytes::copy_from_slice(body.as_bytes()));
        check(&mut request, generation, 8).map_err(|response| response.status().as_u16())
    }

    #[test]
    fn messages_are_told_from_what_is_none() {
        for (body, want) in [
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"initialize","params":{}}"#,
                Ok(JsonRpcKind::Initialize),
            ),
            (
                r#"{"jsonrpc":"2.0","method":"notifications/initialized"}"#,
                Ok(JsonRpcKind::Other),
            ),
            (
                r#"{"jsonrpc":"2.0","id":"a","result":{}}"#,
                Ok(JsonRpcKind::Other),
            ),
            (
                r#"{"jsonrpc":"2.0","method":"nothing/such"}"#,
                Ok(JsonRpcKind::Other),
            ),
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"ping"}"#,
                Ok(JsonRpcKind::Other),
            ),
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"prompts/list"}"#,
                Ok(JsonRpcKind::Unknown),
            ),
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"a","arguments":{}}}"#,
                Ok(JsonRpcKind::Call),
            ),
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"a"}}"#,
                Ok(JsonRpcKind::Call),
            ),
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{"name":"a","arguments":[]}}"#,
                Err(400),
            ),
            (
                r#"{"jsonrpc":"2.0","id":1,"method":"tools/call"}"#,
                Err(400),
            ),
            (r#"{"jsonrpc":"2.0","id":null,"method":"ping"}"#, Err(400)),
            (r#"{"jsonrpc":"2.0","id":{},"method":"ping"}"#, Err(400)),
            (r#"{"jsonrpc":"1.0","id":1,"method":"ping"}"#, Err(400)),
            (r#"{"jsonrpc":"2.0","id":1}"#, Err(400)),
            (r#"{"jsonrpc":"2.0","id":1,"method":7}"#, Err(400)),
            ("{", Err(400)),
            ("[]", Err(400)),
            ("[[[[[[[[[1]]]]]]]]]", Err(400)),
        ] {
            assert_eq!(check_text(body, McpGeneration::Sessions), want, "{body}");
        }

        for method in ["initialize", "ping", "prompts/list"] {
            let body = format!(r#"{{"jsonrpc":"2.0","id":1,"method":"{method}"}}"#);
            assert_eq!(
                check_text(&body, McpGeneration::Stateless),
                Err(404),
                "{method}"
            );
        }
    }

    #[test]
    fn arguments_are_taken_as_they_came() {
        let arguments = r#"{"b": 1.0, "a": [1e400, 12345678901234567890123, "\ud83d\ude80"]}"#;
        let body = format!(
            r#"{{"jsonrpc":"2.0","id":1,"method":"tools/call","params":{{"name":"a","arguments":{arguments}}}}}"#
        );
        let mut request = Request::new(Bytes::from(body));
        assert_eq!(
            check(&mut request, McpGeneration::Sessions, 8).unwrap(),
            JsonRpcKind::Call
        );

        assert_eq!(
            request
                .extensions()
                .get::<RawToolArguments>()
                .unwrap()
                .0
                .as_str(),
            arguments
        );
    }
}
