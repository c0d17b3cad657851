//! Notices a submission that repeats an idempotency key, but asks for other work. Such a submission
//! gets the earlier task, so its own work is never done.
//!
//! The submission is not rejected, because a correct client may repeat a request with a new timestamp
//! in its input.

use super::record::questions::fingerprint;
use super::record::warnings::TaskWarning;
use super::record::{Task, TaskRequest};
use crate::base::ids::AgentId;
use crate::base::json::Json;
use crate::base::time::Timestamp;

/// The fields of a submission that say which work it asks for.
pub struct RequestedWork {
    capability: String,
    provider: Option<AgentId>,
    input: Json,
}

impl RequestedWork {
    #[must_use]
    pub fn of(request: &TaskRequest) -> Self {
        Self {
            capability: request.capability.clone(),
            provider: request.provider_agent_id,
            input: request.input.clone().unwrap_or_else(Json::null),
        }
    }

    /// Returns the warning for the `earlier` task with the same key, if that task does other work.
    #[must_use]
    pub fn ignored_warning(&self, earlier: &Task, now: Timestamp) -> Option<TaskWarning> {
        let field = self.differing_field(earlier)?;
        let warning = TaskWarning::from_server(
            "submission_ignored",
            format!(
                "A later submission had this task's idempotency key, but another {field}. It received \
                 this task, and no task was created for it."
            ),
            "If the submission was meant as new work, submit it again with a key of its own.",
            now,
        );
        Some(warning.private_to(earlier.client_side()))
    }

    fn differing_field(&self, earlier: &Task) -> Option<&'static str> {
        // The server fills in a capability that the request omits.
        if !self.capability.is_empty() && !self.capability.eq_ignore_ascii_case(&earlier.capability)
        {
            return Some("capability");
        }
        if self
            .provider
            .is_some_and(|provider| provider != earlier.provider)
        {
            return Some("provider");
        }

        // A client that serializes its input again may change the order of the fields.
        let has_other_input = !earlier.needs_input_loaded()
            && self.input != earlier.input
            && fingerprint(&self.input) != fingerprint(&earlier.input);
        has_other_input.then_some("input")
    }
}
