//! Handles store failures while reading or writing the data of hosted agents.

use std::time::Duration;

use muster_protocol::hosted::storage::HostRequestError;
use muster_store::{StoreError, StoreResult};

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Logs a store error, and returns the error to show to the agent's code.
pub(super) fn store_unavailable(error: StoreError) -> HostRequestError {
    tracing::warn!(%error, "cannot read or write a hosted agent's data in the store");
    HostRequestError {
        message: "the store is unavailable. Retry later".into(),
        is_retryable: true,
    }
}

/// Retries a write until it succeeds. Returns `false` if the store rejects the write because the
/// instance has since been started again, possibly by another node.
pub(super) async fn retry_until_stored<F: Future<Output = StoreResult<()>>>(
    write: impl Fn() -> F,
) -> bool {
    let mut is_logged = false;
    loop {
        match write().await {
            Ok(()) => return true,
            Err(StoreError::Fenced) => return false,
            Err(_) if is_logged => {}
            Err(error) => tracing::warn!(%error, "cannot store a hosted agent's changes; retrying"),
        }

        is_logged = true;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
