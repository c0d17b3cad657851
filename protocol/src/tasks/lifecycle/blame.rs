//! Decides whether a task's provider answers for the task's failure.
//!
//! A client can make any task fail, for example with invalid input or a deadline of one
//! millisecond. If the client has another owner, such a failure is *excused*: it does not count in
//! the provider's reputation, success rate or alerts. Within one owner nothing is excused, because
//! the owner wants to see every failure.
//!
//! A task does not know the owner of its provider, so the callers compare the owners.

use serde::Deserialize;

use super::machine::{DEADLINE_EXCEEDED, INPUT_EXPIRED};
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::tasks::record::budget::BUDGET_SPENT;
use crate::tasks::record::payment::EscrowState;
use crate::tasks::record::{HANDLER_RESTARTED, Task, underlying_error};

/// The error types that say nothing about the provider's work.
const EXCUSED_ERROR_TYPES: &[&str] = &[
    // The client has asked for something that the provider does not offer.
    "invalid_input",
    "capability_mismatch",
    // Muster has lost the progress, and no worker has begun the task.
    HANDLER_RESTARTED,
    // A charge did not fit within the client's `up_to`.
    "invalid_amount",
    // The client has not provided what the task needed.
    BUDGET_SPENT,
    INPUT_EXPIRED,
    "quota_exceeded",
    // The server has lost the task's data.
    "commits_lost",
    "store_restored",
];

/// The fields of a task's error that decide the blame. Workers may send any JSON as `details`.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorFields {
    #[serde(rename = "type")]
    error_type: String,
    details: Option<Json>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ErrorDetails {
    /// The provider says that the client has made a mistake, or has not met the provider's terms.
    client_fault: bool,
    /// Whom an expired question was addressed to, if that was not the client's side.
    to: Option<String>,
}

/// Returns whether a failed task is excused, provided that its client has another owner.
#[must_use]
pub fn is_failure_excused(task: &Task) -> bool {
    let Some(error) = &task.error else {
        return false;
    };

    // An error of the server, such as a missed deadline, can contain the worker's last error.
    let task_error: ErrorFields = error.parse().unwrap_or_default();
    let last_error: ErrorFields = underlying_error(error).parse().unwrap_or_default();
    if names_client(&task_error) || names_client(&last_error) {
        return true;
    }

    let policy = task.queue.options.policy;
    let has_missed_clients_deadline =
        task_error.error_type == DEADLINE_EXCEEDED && policy.explicit_options.deadline;
    // If no attempt has reported an error, then all of them were lost.
    let has_lost_all_tries = last_error.error_type == "tries_exhausted";

    has_missed_clients_deadline || has_lost_all_tries && policy.has_short_timeout()
}

fn names_client(error: &ErrorFields) -> bool {
    let details: ErrorDetails = error
        .details
        .as_ref()
        .and_then(|details| details.parse().ok())
        .unwrap_or_default();
    if error.error_type == INPUT_EXPIRED && details.to.as_deref() == Some("provider") {
        return false;
    }

    EXCUSED_ERROR_TYPES.contains(&error.error_type.as_str()) || details.client_fault
}

/// Returns whether a failure can lower the provider's reputation even if the client has another
/// owner. The client must have put money in escrow. The store counts only the first such failure
/// for each owner. Otherwise, anybody could ruin a provider by repeating an input that its handler
/// cannot process.
#[must_use]
pub fn lowers_reputation_between_owners(task: &Task) -> bool {
    task.payment.escrow != EscrowState::None && !is_failure_excused(task)
}

/// Returns whether an open task cannot be worked on now, so that it does not show that its
/// provider has stalled. A client can keep any number of such tasks open.
#[must_use]
pub fn is_wait_excused(task: &Task, now: Timestamp) -> bool {
    let record = &task.queue;
    let is_delayed = record.attempt == 0 && record.available_at > now;
    is_delayed || record.input_needed || task.is_blocked() || task.open_questions().next().is_some()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::base::ids::{AgentId, TaskId};
    use crate::tasks::fixture::TaskBuilder;
    use crate::tasks::record::TaskRequest;

    fn task_with(mut options: Value) -> Task {
        options["capability"] = json!("draw");
        options["provider_agent_id"] = json!(AgentId::from_bytes([2; 16]));
        let request: TaskRequest = Json::from_value(&options).parse().unwrap();
        TaskBuilder::new(TaskId::from_bytes([3; 16]), AgentId::from_bytes([1; 16]))
            .queued(&request)
            .unwrap()
    }

    fn failed(options: Value, error: &Value) -> Task {
        Task {
            error: Some(Json::from_value(error)),
            ..task_with(options)
        }
    }

    #[test]
    fn an_error_that_names_the_client_is_excused_even_after_retries() {
        for (error, is_excused) in [
            (json!({"type": "invalid_input", "details": [1]}), true),
            (json!({"type": "invalid_amount"}), true),
            (json!({"type": "budget_spent"}), true),
            (json!({"type": "input_expired"}), true),
            (
                json!({"type": "input_expired", "details": {"to": "provider"}}),
                false,
            ),
            (
                json!({"type": "Fatal", "details": {"client_fault": true}}),
                true,
            ),
            (json!({"type": "handler_restarted"}), true),
            (
                json!({"type": "strict_stop", "details": {"warning": "step_not_replayed"}}),
                false,
            ),
            (json!({"type": "Fatal", "message": "out of ink"}), false),
            (json!({"type": "invalid_output"}), false),
        ] {
            let exhausted = json!({"type": "tries_exhausted", "details": {"last_error": error}});
            for error in [&error, &exhausted] {
                assert_eq!(
                    is_failure_excused(&failed(json!({}), error)),
                    is_excused,
                    "{error}"
                );
            }
        }
    }

    #[test]
    fn a_timeout_is_excused_only_if_the_client_chose_it() {
        let missed = json!({"type": "deadline_exceeded"});
        let lost = json!({"type": "tries_exhausted", "details": {"tries": []}});
        let crashed =
            json!({"type": "tries_exhausted", "details": {"last_error": {"type": "KeyError"}}});
        for (options, error, is_excused) in [
            (json!({"deadline_ms": 1}), &missed, true),
            (json!({"tries_max": 2}), &missed, false),
            (json!({"lease_ms": 5_000}), &lost, true),
            (json!({"quiet_ms": 10_000}), &lost, true),
            (json!({"tries_max": 2}), &lost, false),
            (
                json!({"deadline_ms": 1, "quiet_ms": 10_000}),
                &crashed,
                false,
            ),
        ] {
            let task = failed(options.clone(), error);
            assert_eq!(is_failure_excused(&task), is_excused, "{options} {error}");
        }
    }

    #[test]
    fn only_a_task_with_money_in_escrow_lowers_the_reputation() {
        let mut task = failed(json!({}), &json!({"type": "KeyError"}));
        assert!(!lowers_reputation_between_owners(&task));

        task.payment.escrow = EscrowState::Refunded;
        assert!(lowers_reputation_between_owners(&task));

        task.error = Some(Json::from_value(&json!({"type": "invalid_input"})));
        assert!(!lowers_reputation_between_owners(&task));
    }

    #[test]
    fn a_delayed_task_is_excused_until_it_is_available() {
        let task = task_with(json!({"delay_ms": 1_000}));
        assert!(is_wait_excused(&task, task.created_at));
        assert!(!is_wait_excused(&task, task.created_at.plus_ms(1_000)));
    }
}
