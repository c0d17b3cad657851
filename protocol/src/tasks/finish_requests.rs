//! The requests that complete, fail or cancel a task. REST, WebSocket and MCP clients use different
//! names for the same fields. Each request accepts all of the names, so that no field is silently
//! dropped.

use serde::{Deserialize, Serialize};

use super::hiring::FailureReason;
use super::lifecycle::event::WorkerAction;
use super::record::options::{DELAY_MS_RANGE, check_range};
use super::record::{TaskOutcome, TaskStatus};
use crate::base::error_code::Refusal;
use crate::base::json::{Json, LossyString};

/// A task's result, in `output` or its alias `result`.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
#[schema(as = Completion)]
pub struct CompleteRequest {
    /// The result.
    pub output: Option<Json>,
    /// Alias of `output`.
    pub result: Option<Json>,
    /// The claim's attempt number, if the worker has claimed the task.
    pub attempt: Option<u32>,
}

impl CompleteRequest {
    /// Returns the fields that concern the worker's claim.
    #[must_use]
    pub fn finish_options(&self) -> FinishOptions {
        FinishOptions {
            attempt: self.attempt,
            ..FinishOptions::default()
        }
    }

    #[must_use]
    pub fn into_outcome(self) -> TaskOutcome {
        TaskOutcome::completed(self.output.or(self.result).unwrap_or_else(Json::null))
    }
}

/// Why a task failed: a sentence, or an object with a `type`.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
#[schema(as = Failure)]
pub struct FailRequest {
    /// A sentence, or `{"type"?, "message"?, "details"?}`. An error over the size limit is truncated in the middle.
    error: Option<Json>,
    /// A human-readable reason.
    error_reason: Option<LossyString>,
    /// The same as `error_reason`.
    reason: Option<LossyString>,
    /// The same as `error_reason`.
    message: Option<LossyString>,
    /// The error type, if `error` is absent; defaults to `failed`.
    #[serde(default, rename = "type")]
    kind: Option<LossyString>,
    /// Additional details, if `error` is absent.
    details: Option<Json>,
    /// The claim's attempt number, if the worker has claimed the task.
    attempt: Option<u32>,
    /// Whether to retry the task. The default is false for a task that was submitted to a
    /// specific provider, and true for any other task.
    retry: Option<bool>,
    /// Delay before the retry; defaults to 2 s, doubling each time.
    retry_in_ms: Option<i64>,
    /// Whether the task failed because one of its steps failed as many times as that step allows.
    /// If so, the task fails permanently and becomes a dead letter, even if the task itself could
    /// still be retried.
    exhausted: Option<bool>,
    /// Whether the worker's code does not match the task's step records. Muster then holds the task for another worker
    /// process. It fails the task instead if the worker is strict, or if this process has written all of the records.
    /// With `retry: true`, the error may instead be transient. The task then uses its tries first, and gets them back when
    /// it is held.
    diverged: Option<bool>,
}

impl FailRequest {
    /// Returns the fields that concern the worker's claim and the next try.
    #[must_use]
    pub const fn finish_options(&self) -> FinishOptions {
        let is_exhausted = matches!(self.exhausted, Some(true));
        FinishOptions {
            attempt: self.attempt,
            retry: self.retry,
            retry_in_ms: self.retry_in_ms,
            is_exhausted,
            has_diverged: matches!(self.diverged, Some(true)),
        }
    }

    #[must_use]
    pub fn into_outcome(self) -> TaskOutcome {
        #[derive(Serialize)]
        struct Error<'a> {
            #[serde(rename = "type")]
            kind: &'a str,
            #[serde(skip_serializing_if = "Option::is_none")]
            message: Option<String>,
            #[serde(skip_serializing_if = "Option::is_none")]
            details: Option<Json>,
        }

        let Self {
            error,
            error_reason,
            reason,
            message,
            kind,
            details,
            ..
        } = self;

        #[derive(Deserialize)]
        struct UntypedError {
            message: String,
        }

        // An error object with a `type` is used unchanged. Otherwise, a string becomes the message,
        // and any other value becomes the details.
        let (message_from_error, details) = match error {
            Some(error) if has_type(&error) => return TaskOutcome::failed(error),
            Some(error) => match error.parse::<String>() {
                Ok(message_from_error) => (Some(message_from_error), details),
                Err(_) => (
                    error.parse().ok().map(|UntypedError { message }| message),
                    details.or(Some(error)),
                ),
            },
            None => (None, details),
        };

        let explicit_message = error_reason.or(reason).or(message).map(|text| text.0);
        let kind = kind
            .as_ref()
            .map(|kind| kind.0.as_str())
            .filter(|kind| !kind.trim().is_empty());
        let kind = kind.unwrap_or("failed");
        TaskOutcome::failed(Json::from_value(&Error {
            kind,
            message: explicit_message.or(message_from_error),
            details,
        }))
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

/// Why a hiring could not be done.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct HiringFailure {
    /// A category (`timeout`, `capability_mismatch`, `agent_unresponsive` or `other`, the default), or a sentence.
    reason: Option<LossyString>,
    /// Human-readable explanation.
    message: Option<LossyString>,
    /// The same as `message`.
    error_reason: Option<LossyString>,
    /// As when failing a task: a sentence, or `{"type"?, "message"?, "details"?}`.
    error: Option<Json>,
    /// The error type, in place of a category.
    #[serde(rename = "type")]
    kind: Option<LossyString>,
    /// Additional details, if `error` is absent.
    details: Option<Json>,
}

impl HiringFailure {
    #[must_use]
    pub fn into_outcome(self) -> TaskOutcome {
        let Self {
            reason,
            message,
            error_reason,
            error,
            kind,
            details,
        } = self;
        let is_category = reason
            .as_ref()
            .is_some_and(|reason| FailureReason::parse(&reason.0).is_some());
        let (category, free_text) = if is_category {
            (reason, None)
        } else {
            (None, reason)
        };

        let kind = category
            .or(kind)
            .or_else(|| Some(LossyString(FailureReason::Other.as_str().into())));
        FailRequest {
            error,
            message: message.or(error_reason).or(free_text),
            kind,
            details,
            ..FailRequest::default()
        }
        .into_outcome()
    }
}

/// The reason for a cancellation.
#[derive(Debug, Default, Deserialize, utoipa::ToSchema)]
#[schema(as = Withdrawal)]
pub struct CancelRequest {
    /// A human-readable reason.
    reason: Option<LossyString>,
    /// Alias of `reason`.
    message: Option<LossyString>,
    /// Whether to cancel the task's open descendants even if the task has already ended, and to respond only once they
    /// have ended. Cancelling an open task always cancels its descendants.
    descendants: Option<bool>,
}

impl CancelRequest {
    #[must_use]
    pub fn includes_descendants(&self) -> bool {
        self.descendants == Some(true)
    }

    /// Returns the reason, if one was given.
    #[must_use]
    pub fn reason(self) -> Option<String> {
        self.reason.or(self.message).map(|text| text.0)
    }
}

/// The fields of a completion or failure that concern the worker's claim and the next try.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub struct FinishOptions {
    pub attempt: Option<u32>,
    /// Whether to retry after a failure.
    pub retry: Option<bool>,
    pub retry_in_ms: Option<i64>,
    /// Whether a step has used all of its tries, so that the task must fail for good.
    #[serde(skip)]
    pub is_exhausted: bool,
    #[serde(skip)]
    pub has_diverged: bool,
}

impl FinishOptions {
    /// Converts an outcome to the worker action for the state machine. Fails if `retry_in_ms` is
    /// out of range.
    pub fn into_action(self, outcome: TaskOutcome) -> Result<WorkerAction, Refusal> {
        if outcome.status == TaskStatus::Completed {
            return Ok(WorkerAction::Complete(outcome.document));
        }
        let retry_in_ms = check_range("retry_in_ms", self.retry_in_ms, DELAY_MS_RANGE)?;
        if self.has_diverged {
            return Ok(WorkerAction::Diverge {
                error: outcome.document,
                retry: self.retry == Some(true),
                retry_in_ms,
                divergence: None,
                is_from_seller: false,
            });
        }
        if self.is_exhausted {
            return Ok(WorkerAction::GiveUp(outcome.document));
        }

        Ok(WorkerAction::Fail {
            error: outcome.document,
            retry: self.retry,
            retry_in_ms,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::error_truncation::truncate_error;

    #[test]
    fn a_result_is_taken_by_both_of_its_names() {
        for (said, result) in [
            (r#"{"output":{"a":1}}"#, r#"{"a":1}"#),
            (r#"{"result":"x"}"#, r#""x""#),
            (r#"{"output":null,"result":0}"#, "0"),
            (r#"{"output":1,"result":2}"#, "1"),
            ("{}", "null"),
        ] {
            let said: CompleteRequest = serde_json::from_str(said).unwrap();
            assert_eq!(said.into_outcome().document.as_str(), result);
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
            (
                r#"{"error":{"type":"odd","n":1},"reason":"no luck"}"#,
                r#"{"type":"odd","n":1}"#,
            ),
            (
                r#"{"error":{"message":"a"}}"#,
                r#"{"type":"failed","message":"a","details":{"message":"a"}}"#,
            ),
            (r#"{"type":" "}"#, r#"{"type":"failed"}"#),
            (
                r#"{"error":{"n":1}}"#,
                r#"{"type":"failed","details":{"n":1}}"#,
            ),
            (
                r#"{"type":"odd","message":"no luck","details":[]}"#,
                r#"{"type":"odd","message":"no luck","details":[]}"#,
            ),
            ("{}", r#"{"type":"failed"}"#),
        ] {
            let said: FailRequest = serde_json::from_str(said).unwrap();
            assert_eq!(said.into_outcome().document.as_str(), error);
        }
    }

    #[test]
    fn an_error_of_any_size_and_shape_fits_and_keeps_its_ends() {
        let long = format!("first{}last", "é\n😀".repeat(20_000));
        let mut many: serde_json::Map<_, _> =
            (0..5_000).map(|n| (n.to_string(), n.into())).collect();
        many.extend([
            ("type".into(), "odd".into()),
            ("message".into(), long.clone().into()),
        ]);

        for error in [
            serde_json::json!({ "type": "odd", "message": long, "details": [long] }),
            many.into(),
        ] {
            let fitted = truncate_error(Json::from_value(&error), 4_096);
            assert!(fitted.as_bytes().len() <= 4_096);
            let fitted: serde_json::Value = fitted.parse().unwrap();
            assert_eq!(fitted["type"], "odd");
            let message = fitted["message"].as_str().unwrap();
            assert!(
                message.starts_with("first") && message.ends_with("last"),
                "{message}"
            );
        }
    }

    #[test]
    fn a_withdrawal_is_taken_by_both_names() {
        for said in [
            r#"{"reason":"a"}"#,
            r#"{"message":"a"}"#,
            r#"{"reason":"a","message":"b"}"#,
        ] {
            let said: CancelRequest = serde_json::from_str(said).unwrap();
            assert_eq!(said.reason().as_deref(), Some("a"));
        }
    }
}
