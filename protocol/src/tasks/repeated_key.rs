//! Rejects a submission that repeats an idempotency key, but asks for other work. It would otherwise
//! get the earlier task's result, and its own work would never be done.

use super::record::questions::fingerprint;
use super::record::{NOBODY, Task, TaskRequest};
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::AgentId;
use crate::base::json::Json;

/// The fields of a submission that say which work it asks for.
pub struct RequestedWork {
    capability: String,
    provider: Option<AgentId>,
    end_user: Option<String>,
    input: Json,
}

impl RequestedWork {
    #[must_use]
    pub fn of(request: &TaskRequest) -> Self {
        Self {
            capability: request.capability.clone(),
            provider: request.provider_agent_id,
            end_user: request.external_client.clone(),
            input: request.input.clone().unwrap_or_else(Json::null),
        }
    }

    /// Fails if the `earlier` task with the same key does other work. The error has that task's id,
    /// for a client whose input differs only in a time.
    pub fn check_same_as(&self, earlier: &Task) -> Result<(), Refusal> {
        let Some(field) = self.differing_field(earlier) else {
            return Ok(());
        };

        let message = format!(
            "the idempotency key belongs to the task {}, which has another {field}. Use a new key \
             for new work, or follow that task by its id",
            earlier.id
        );
        let refusal = Refusal::with_message(ErrorCode::IdempotencyMismatch, message);
        Err(refusal.with_detail("task_id", &earlier.id))
    }

    fn differing_field(&self, earlier: &Task) -> Option<&'static str> {
        // The server fills in a capability that the request omits.
        if !self.capability.is_empty() && !self.capability.eq_ignore_ascii_case(&earlier.capability)
        {
            return Some("capability");
        }
        let is_addressed = earlier.queue.options.policy.has_named_provider;
        let is_provider_erased = is_addressed && earlier.provider == NOBODY;
        if !is_provider_erased && self.provider.is_some_and(|id| id != earlier.provider) {
            return Some("provider");
        }

        // An erased task has nothing more to compare.
        if earlier.queue.is_erased {
            return None;
        }
        if self.end_user != earlier.external_client {
            return Some("end user");
        }

        // A client that serializes its input again may change the order of the fields.
        let has_other_input = !earlier.needs_input_loaded()
            && self.input != earlier.input
            && fingerprint(&self.input) != fingerprint(&earlier.input);
        has_other_input.then_some("input")
    }
}

/// Returns the error for a request that repeats the idempotency key of an erased task or turn.
#[must_use]
pub fn erased_key_error() -> Refusal {
    Refusal::with_message(
        ErrorCode::AnswerNotKept,
        "a request with this idempotency key already ran, and its task has been deleted. To run the work \
         again, use a new key",
    )
}
