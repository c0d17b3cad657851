//! Registers a step's *undo*, which is a cleanup task that the server submits if the step's task
//! ends unsuccessfully. The server decides when and in which order undos run.

use http::Method;
use serde_json::{Value, json};

use super::operation::Operation;
use crate::client::transport::api::{Api, RetryState, task_path};
use crate::error::{Error, Result};

/// Registers the undo of a step that is about to run. The step must not run if this fails.
///
/// The handler cannot catch a failure, because a handler that continued would skip the step without
/// any record of that decision.
pub async fn register_undo(
    operation: &Operation,
    name: &str,
    capability: &str,
    idempotency_key: &str,
) -> Result {
    let Operation { attempt, key, .. } = operation;
    let request = json!({
        "attempt": attempt.number,
        "step": key,
        "key": idempotency_key,
        "capability": capability,
    });

    let response = post(&attempt.api, &task_path(attempt.id(), "/undos"), &request).await;
    let response = attempt.stop_if_claim_lost(response);
    attempt.check_running()?;
    match response {
        Ok(_) => Ok(()),
        // The server has been unavailable for a long time, so leave the step to the next attempt.
        Err(error) if error.is_retryable() && !awaits_upgrade(&error) => Err(attempt.park_for(0)),
        Err(error) => Err(attempt.fail_with(rejection(name, error))),
    }
}

/// Retries like any request, but does not wait for an upgrade, which can take days.
async fn post(api: &Api, path: &str, request: &Value) -> Result<Value> {
    let mut tries = RetryState::default();
    loop {
        match api.request_once(Method::POST, path, request).await {
            Err(error) if !awaits_upgrade(&error) => api.recover(error, &mut tries).await?,
            response => return response,
        }
    }
}

fn awaits_upgrade(error: &Error) -> bool {
    error.code() == Some("upgrade_pending")
}

fn rejection(name: &str, error: Error) -> Error {
    let message = match error.code() {
        Some("route_not_found" | "method_not_allowed") => format!(
            "step '{name}' has an undo, which this server does not support. Upgrade Muster on every node"
        ),
        Some("upgrade_pending") => error.to_string(),
        _ => return error.into_fatal(),
    };
    Error::coded("undo_unsupported", message).into_fatal()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_without_undos_fails_the_task_for_good() {
        for (code, expected) in [
            ("route_not_found", "undo_unsupported"),
            ("upgrade_pending", "undo_unsupported"),
            ("invalid_payload", "invalid_payload"),
        ] {
            let error = rejection("charge", Error::coded(code, "no"));
            assert_eq!(error.code(), Some(expected));
            assert!(error.is_fatal());
        }
    }
}
