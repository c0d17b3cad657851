//! Requests that complete, fail or cancel a task. REST, channels and MCP name the same fields differently; each accepts
//! all the names, so no field is silently dropped.

use serde::{Deserialize, Serialize};

use super::queues::request::Closing;
use super::task::Ending;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::{Json, LossyString};

/// A task's result, in `output` or its alias `result`.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct Completion {
    /// The result.
    #[serde(default)]
    pub output: Option<Json>,
    /// Alias of `output`.
    #[serde(default)]
    pub result: Option<Json>,
    /// The claim's attempt number, if the task came from a queue.
    pub attempt: Option<u32>,
}

impl Completion {
    /// The fields that concern the queue claim.
    #[must_use]
    pub fn closing(&self) -> Closing {
        Closing { attempt: self.attempt, ..Closing::default() }
    }

    #[must_use]
    pub fn ending(self) -> Ending {
        Ending::completed(self.output.or(self.result).unwrap_or_else(Json::null))
    }
}

/// Why a task failed: a sentence, or an object with a `type`.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct Failure {
    /// `{"type", "message"?, "details"?}`.
    #[serde(default)]
    error: Option<Json>,
    /// A human-readable reason.
    #[serde(default)]
    error_reason: Option<LossyString>,
    /// The same as `error_reason`.
    #[serde(default)]
    reason: Option<LossyString>,
    /// The same as `error_reason`.
    #[serde(default)]
    message: Option<LossyString>,
    /// The error type, if `error` is absent; defaults to `failed`.
    #[serde(default, rename = "type")]
    kind: Option<LossyString>,
    /// Additional details, if `error` is absent.
    #[serde(default)]
    details: Option<Json>,
    /// The claim's attempt number, if the task came from a queue.
    attempt: Option<u32>,
    /// Whether to retry a queued task; defaults to true unless the task names its provider.
    retry: Option<bool>,
    /// Delay before the retry; defaults to 2 s, doubling each time.
    retry_in_ms: Option<i64>,
}

const ERROR_TYPE_CHARS_MAX: usize = 64;

impl Failure {
    /// The fields that concern the queue claim.
    #[must_use]
    pub const fn closing(&self) -> Closing {
        Closing { attempt: self.attempt, retry: self.retry, retry_in_ms: self.retry_in_ms }
    }

    /// Fails if `error` is not an object with a type, or `type` is empty or too long.
    pub fn check(&self) -> Result<(), Refusal> {
        let misfit = |field, message: String| Err(Refusal::field(ErrorCode::InvalidPayload, field, message));
        if self.error.as_ref().is_some_and(|error| !has_type(error)) {
            return misfit("error", "error: an object with a type; a sentence goes into error_reason".into());
        }
        let fits = |kind: &str| !kind.trim().is_empty() && kind.chars().count() <= ERROR_TYPE_CHARS_MAX;
        if self.kind.as_ref().is_some_and(|kind| !fits(&kind.0)) {
            return misfit("type", format!("type: 1 to {ERROR_TYPE_CHARS_MAX} characters"));
        }
        Ok(())
    }

    /// Whether any error, type or reason was given.
    #[must_use]
    pub fn is_said(&self) -> bool {
        let sentences = [&self.error_reason, &self.reason, &self.message, &self.kind];
        self.error.is_some() || sentences.into_iter().any(Option::is_some)
    }

    #[must_use]
    pub fn ending(self) -> Ending {
        #[derive(Serialize)]
        struct Error<'a> {
            #[serde(rename = "type")]
            kind: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            message: Option<String>,
            #[serde(skip_serializing_if = "Option::is_none")]
            details: Option<Json>,
        }
        let Self { error, error_reason, reason, message, kind, details, .. } = self;
        // An error without a type is the message if it is a string, otherwise the details.
        let (sentence, details) = match error {
            Some(error) if has_type(&error) => return Ending::failed(error),
            Some(error) => match error.parse::<String>() {
                Ok(sentence) => (Some(sentence), details),
                Err(_) => (None, details.or(Some(error))),
            },
            None => (None, details),
        };
        let said = error_reason.or(reason).or(message).map(|text| text.0);
        let kind = kind.as_ref().map_or("failed", |kind| kind.0.as_str());
        Ending::failed(Json::of(&Error { kind, message: said.or(sentence), details }))
    }
}

fn has_type(error: &Json) -> bool {
    #[derive(Deserialize)]
    struct Typed {
        #[serde(rename = "type")]
        _kind: String,
    }
    error.as_bytes().starts_with(b"{") && error.parse::<Typed>().is_ok()
}

/// The reason for a cancellation.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
pub struct Withdrawal {
    /// A human-readable reason.
    #[serde(default)]
    reason: Option<LossyString>,
    /// Alias of `reason`.
    #[serde(default)]
    message: Option<LossyString>,
}

impl Withdrawal {
    /// The reason, if one was given.
    #[must_use]
    pub fn reason(self) -> Option<String> {
        self.reason.or(self.message).map(|text| text.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_result_is_taken_by_both_of_its_names() {
        for (said, result) in [
            (r#"{"output":{"a":1}}"#, r#"{"a":1}"#),
            (r#"{"result":"x"}"#, r#""x""#),
            (r#"{"output":null,"result":0}"#, "0"),
            (r#"{"output":1,"result":2}"#, "1"),
            ("{}", "null"),
        ] {
            let said: Completion = serde_json::from_str(said).unwrap();
            assert_eq!(said.ending().document.as_str(), result);
        }
    }

    #[test]
    fn a_failure_is_taken_by_all_of_its_names() {
        let sentence = r#"{"type":"failed","message":"no luck"}"#;
        for (said, error) in [
            (r#"{"error_reason":"no luck"}"#, sentence),
            (r#"{"reason":"no luck"}"#, sentence),
            (r#"{"message":"no luck"}"#, sentence),
            (r#"{"error":"no luck"}"#, sentence),
            (r#"{"error":{"type":"odd","n":1},"reason":"no luck"}"#, r#"{"type":"odd","n":1}"#),
            (r#"{"error":{"n":1}}"#, r#"{"type":"failed","details":{"n":1}}"#),
            (
                r#"{"type":"odd","message":"no luck","details":[]}"#,
                r#"{"type":"odd","message":"no luck","details":[]}"#,
            ),
            ("{}", r#"{"type":"failed"}"#),
        ] {
            let said: Failure = serde_json::from_str(said).unwrap();
            assert_eq!(said.ending().document.as_str(), error);
        }
    }

    #[test]
    fn what_is_no_error_is_named() {
        let field = |said: &str| {
            let said: Failure = serde_json::from_str(said).unwrap();
            said.check().err().and_then(|refusal| refusal.field)
        };
        for said in [r#"{"error":"text"}"#, r#"{"error":{}}"#, r#"{"error":{"type":7}}"#] {
            assert_eq!(field(said).as_deref(), Some("error"), "{said}");
        }
        assert_eq!(field(r#"{"type":" "}"#).as_deref(), Some("type"));
        assert_eq!(field(r#"{"type":"odd"}"#), None);
    }

    #[test]
    fn a_withdrawal_is_taken_by_both_names() {
        for said in [r#"{"reason":"a"}"#, r#"{"message":"a"}"#, r#"{"reason":"a","message":"b"}"#] {
            let said: Withdrawal = serde_json::from_str(said).unwrap();
            assert_eq!(said.reason().as_deref(), Some("a"));
        }
    }
}
