//! Registers a step's *undo*, which is a cleanup task that the server submits if the step's task
//! ends unsuccessfully. The server decides when and in which order undos run.

use serde_json::json;

use super::operation::Operation;
use crate::client::transport::api::task_path;
use crate::error::Result;

/// Registers the undo of a step that is about to run. The step must not run if this fails.
///
/// The handler cannot catch a failure, because a handler that continued would skip the step without
/// any record of that decision.
pub async fn register_undo(
    operation: &Operation,
    capability: &str,
    idempotency_key: &str,
) -> Result {
    let Operation { attempt, key, .. } = operation;
    let request = json!({
        "attempt": attempt.number(),
        "step": key,
        "key": idempotency_key,
        "capability": capability,
    });

    let path = task_path(attempt.id(), "/undos");
    let response = attempt.api.post(&path, &request).await;
    let response = attempt.stop_if_claim_lost(response);
    attempt.check_running()?;
    match response {
        Ok(_) => Ok(()),
        // The server has been unavailable for a long time, so leave the step to the next attempt.
        Err(error) if error.is_retryable() => Err(attempt.park_for(0)),
        Err(error) => Err(attempt.fail_with(error.into_fatal())),
    }
}
