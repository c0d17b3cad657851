//! JSON-RPC responses, and the errors that A2A defines.

use serde::Serialize;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::doors::follower::INTERRUPTED;
use crate::doors::object::{Object, object};

/// A JSON-RPC error number, and the `reason` that goes into the error's details.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Code(pub(super) i32, &'static str);

pub const PARSE_ERROR: Code = Code(-32_700, "PARSE_ERROR");
pub const INVALID_REQUEST: Code = Code(-32_600, "INVALID_REQUEST");
pub const METHOD_NOT_FOUND: Code = Code(-32_601, "METHOD_NOT_FOUND");
pub const INVALID_PARAMS: Code = Code(-32_602, "INVALID_PARAMS");
pub const INTERNAL_ERROR: Code = Code(-32_603, "INTERNAL_ERROR");
pub const TASK_NOT_FOUND: Code = Code(-32_001, "TASK_NOT_FOUND");
pub const NOT_CANCELABLE: Code = Code(-32_002, "TASK_NOT_CANCELABLE");
pub const NO_PUSH: Code = Code(-32_003, "PUSH_NOTIFICATION_NOT_SUPPORTED");
pub const UNSUPPORTED: Code = Code(-32_004, "UNSUPPORTED_OPERATION");
pub const CONTENT_TYPE_NOT_SUPPORTED: Code = Code(-32_005, "CONTENT_TYPE_NOT_SUPPORTED");
pub const VERSION_NOT_SUPPORTED: Code = Code(-32_009, "VERSION_NOT_SUPPORTED");
/// The error number for errors that A2A reports through the HTTP status, such as a missing
/// credential.
const REFUSED: i32 = -32_000;

#[derive(Debug)]
pub struct Error {
    code: Code,
    message: String,
    /// Set if A2A reports this error through the HTTP status. The response then uses the status of
    /// this API error.
    pub refusal: Option<Box<Refusal>>,
}

impl Code {
    pub fn saying(self, message: impl Into<String>) -> Error {
        Error {
            code: self,
            message: message.into(),
            refusal: None,
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let code = match refusal.code {
            ErrorCode::MalformedRequest => PARSE_ERROR,
            ErrorCode::UnsupportedMediaType => CONTENT_TYPE_NOT_SUPPORTED,
            ErrorCode::TaskNotActive | ErrorCode::AlreadyAnswered => UNSUPPORTED,
            code if code.http_status() == 422 => INVALID_PARAMS,
            code => {
                let message = refusal.sentence().to_owned();
                return Self {
                    code: Code(REFUSED, code.rest_code()),
                    message,
                    refusal: Some(Box::new(refusal)),
                };
            }
        };
        code.saying(refusal.sentence())
    }
}

impl Error {
    #[must_use]
    pub fn interrupted() -> Self {
        INTERNAL_ERROR.saying(INTERRUPTED)
    }

    #[must_use]
    pub fn status(&self) -> u16 {
        self.refusal
            .as_ref()
            .map_or(200, |refusal| refusal.code.http_status())
    }

    #[must_use]
    pub fn response(&self, id: &Json) -> Object {
        let Code(code, reason) = self.code;
        let details = object! { "@type": "type.googleapis.com/google.rpc.ErrorInfo", "reason": reason, "domain": "a2a-protocol.org" };
        envelope(id).with(
            "error",
            &object! { "code": code, "message": self.message, "data": [details] },
        )
    }
}

/// Returns the HTTP status and the body for an error that occurred before the call was parsed.
#[must_use]
pub fn refused(refusal: &Refusal) -> (u16, Object) {
    (
        refusal.code.http_status(),
        Error::from(refusal.clone()).response(&Json::null()),
    )
}

fn envelope(id: &Json) -> Object {
    object! { "jsonrpc": "2.0" }.with_nullable("id", Some(id))
}

pub fn response(id: &Json, result: &impl Serialize) -> Object {
    envelope(id).with("result", result)
}
