//! JSON-RPC responses, and the errors that A2A defines.

use serde::Serialize;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::protocol_endpoints::follower::INTERRUPTED;
use crate::protocol_endpoints::object::{Object, object};

/// A JSON-RPC error number, and the `reason` that goes into the error's details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RpcErrorCode(pub(super) i32, &'static str);

pub const PARSE_ERROR: RpcErrorCode = RpcErrorCode(-32_700, "PARSE_ERROR");
pub const INVALID_REQUEST: RpcErrorCode = RpcErrorCode(-32_600, "INVALID_REQUEST");
pub const METHOD_NOT_FOUND: RpcErrorCode = RpcErrorCode(-32_601, "METHOD_NOT_FOUND");
pub const INVALID_PARAMS: RpcErrorCode = RpcErrorCode(-32_602, "INVALID_PARAMS");
pub const INTERNAL_ERROR: RpcErrorCode = RpcErrorCode(-32_603, "INTERNAL_ERROR");
pub const TASK_NOT_FOUND: RpcErrorCode = RpcErrorCode(-32_001, "TASK_NOT_FOUND");
pub const NOT_CANCELABLE: RpcErrorCode = RpcErrorCode(-32_002, "TASK_NOT_CANCELABLE");
pub const PUSH_NOT_SUPPORTED: RpcErrorCode =
    RpcErrorCode(-32_003, "PUSH_NOTIFICATION_NOT_SUPPORTED");
pub const UNSUPPORTED: RpcErrorCode = RpcErrorCode(-32_004, "UNSUPPORTED_OPERATION");
pub const CONTENT_TYPE_NOT_SUPPORTED: RpcErrorCode =
    RpcErrorCode(-32_005, "CONTENT_TYPE_NOT_SUPPORTED");
pub const VERSION_NOT_SUPPORTED: RpcErrorCode = RpcErrorCode(-32_009, "VERSION_NOT_SUPPORTED");
/// The error number for errors that A2A reports through the HTTP status, such as a missing
/// credential.
const HTTP_LEVEL_ERROR: i32 = -32_000;

#[derive(Debug)]
pub struct RpcError {
    code: RpcErrorCode,
    message: String,
    /// The underlying API error, if this error must be reported with an HTTP error status such
    /// as 401. The response takes its status from this value.
    pub refusal: Option<Box<Refusal>>,
}

impl RpcErrorCode {
    pub fn with_message(self, message: impl Into<String>) -> RpcError {
        RpcError {
            code: self,
            message: message.into(),
            refusal: None,
        }
    }
}

impl From<Refusal> for RpcError {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal.code {
            ErrorCode::MalformedRequest => PARSE_ERROR,
            ErrorCode::UnsupportedMediaType => CONTENT_TYPE_NOT_SUPPORTED,
            ErrorCode::TaskNotActive | ErrorCode::AlreadyAnswered => UNSUPPORTED,
            code if code.http_status() == 422 => INVALID_PARAMS,
            code => {
                let message = refusal.message_or_default().to_owned();
                return Self {
                    code: RpcErrorCode(HTTP_LEVEL_ERROR, code.rest_code()),
                    message,
                    refusal: Some(Box::new(refusal)),
                };
            }
        };
        code.with_message(refusal.message_or_default())
    }
}

impl RpcError {
    #[must_use]
    pub fn interrupted() -> Self {
        INTERNAL_ERROR.with_message(INTERRUPTED)
    }

    #[must_use]
    pub fn http_status(&self) -> u16 {
        self.refusal
            .as_ref()
            .map_or(200, |refusal| refusal.code.http_status())
    }

    #[must_use]
    pub fn to_response(&self, id: &Json) -> Object {
        let RpcErrorCode(code, reason) = self.code;
        let details = object! { "@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": reason, "domain": "a2a-protocol.org" };
        envelope(id).with(
            "error",
            &object! { "code": code, "message": self.message, "data": [details] },
        )
    }
}

/// Returns the HTTP status and the body for an error that occurred before the call was parsed.
#[must_use]
pub fn error_response(refusal: &Refusal) -> (u16, Object) {
    (
        refusal.code.http_status(),
        RpcError::from(refusal.clone()).to_response(&Json::null()),
    )
}

fn envelope(id: &Json) -> Object {
    object! { "jsonrpc": "2.0" }.with_nullable("id", Some(id))
}

pub fn result_response(id: &Json, result: &impl Serialize) -> Object {
    envelope(id).with("result", result)
}
