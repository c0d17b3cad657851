//! The request with which a device asks whether it may run a client-side tool, and its response.

use serde::Serialize;

use super::calls::question_call_id;
use crate::base::error_code::Refusal;
use crate::base::ids::TaskId;
use crate::base::json::is_default;
use crate::protocol_endpoints::object::{Object, invalid_field_error};
use crate::protocol_endpoints::questions::{answered_ids, calls_without_result, questions_in};
use crate::streams::part::{PartKind, StreamPart};
use crate::tasks::record::tool_lease::ToolRun;

const DEVICE_ID_BYTES_MAX: usize = 64;

pub struct LeaseRequest {
    pub turn_id: TaskId,
    pub device: String,
    pub run: ToolRun,
    call_id: String,
}

#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LeaseResponse {
    pub may_run: bool,
    /// Whether an earlier run of the call was allowed, and may have taken effect.
    #[serde(skip_serializing_if = "is_default")]
    pub again: bool,
    /// When to renew the lease, or to try for it again. `None` if the turn no longer needs a result.
    pub ask_again_ms: Option<i64>,
}

impl LeaseRequest {
    pub fn parse(body: &Object) -> Result<Self, Refusal> {
        let turn_id = body.text("messageId").parse().map_err(|_| {
            invalid_field_error("messageId", "must be the id of an assistant message")
        })?;

        let device: String = body.required("deviceId")?;
        if device.is_empty() || device.len() > DEVICE_ID_BYTES_MAX {
            return Err(invalid_field_error("deviceId", "must have 1 to 64 bytes"));
        }

        let call_id: String = body.required("toolCallId")?;
        let run_id: Option<String> = body.optional("runId")?;
        Ok(Self {
            turn_id,
            run: ToolRun::new(&call_id, run_id.as_deref().unwrap_or(&device)),
            device,
            call_id,
        })
    }

    /// Returns whether the turn's output has a result for the call. The call is either a tool call,
    /// or represents a question.
    #[must_use]
    pub fn has_result_in(&self, parts: &[StreamPart]) -> bool {
        for question in parts.iter().flat_map(questions_in) {
            if question_call_id(self.turn_id, &question) == self.call_id {
                return answered_ids(parts).contains(&question.id);
            }
        }

        let was_called = parts.iter().any(|part| {
            part.kind == PartKind::ToolCall && part.string("id").as_ref() == Some(&self.call_id)
        });
        was_called && !calls_without_result(parts).contains(&self.call_id)
    }
}
