//! Decides whether and when a failed store call is retried.

use std::time::Duration;

use muster_protocol::base::backoff::Backoff;
use tokio_postgres::error::SqlState;

use super::lease::ConnectionLease;
use crate::sql::failure::SqlFailure;
use crate::{StoreError, StoreResult};

const BACKOFF: Backoff = Backoff {
    first_ms: 5,
    max_ms: 250,
};
/// Maximum attempts per call. The call timeout also applies.
const TRIES_MAX: u32 = 100;

/// Runs the repair statements of a [`SqlFailure::RetryAfter`], each in its own transaction. A
/// statement that times out is skipped, because the next attempt will request it again.
pub(super) async fn prepare_retry(
    connection: &ConnectionLease,
    failure: &SqlFailure,
) -> Result<(), SqlFailure> {
    let SqlFailure::RetryAfter(statements) = failure else {
        return Ok(());
    };
    // Mark the connection as not reusable while the repair statements run. If the connection
    // already had that mark, it is in an unknown state, so skip the repairs.
    if !connection.set_reusable(false) {
        return Ok(());
    }

    for statement in statements {
        let transaction = format!("BEGIN; {statement}; COMMIT");
        match connection.batch(&transaction).await {
            Err(SqlFailure::Sql(error)) if error.code() == Some(&SqlState::QUERY_CANCELED) => {
                connection.batch("ROLLBACK").await?;
            }
            result => result?,
        }
    }

    connection.set_reusable(true);
    Ok(())
}

/// The retry and backoff state of one call.
pub(super) struct CallRetries {
    tries: u32,
    /// The error of the last attempt.
    last_error: Option<StoreError>,
}

impl CallRetries {
    pub fn new() -> Self {
        Self {
            tries: 0,
            last_error: None,
        }
    }

    /// Waits for the backoff delay after a transient failure. Returns the error instead if it is
    /// permanent or no attempts are left.
    pub async fn back_off(&mut self, failure: SqlFailure) -> StoreResult<()> {
        self.tries += 1;
        if !failure.is_transient() || self.tries >= TRIES_MAX {
            return Err(failure.into());
        }

        tracing::debug!(?failure, tries = self.tries, "retrying a store call");
        self.last_error = Some(failure.into());
        tokio::time::sleep(Duration::from_millis(BACKOFF.delay_ms(self.tries - 1))).await;
        Ok(())
    }

    /// Returns the error to report when the call times out.
    pub fn into_timeout_error(self) -> StoreError {
        self.last_error
            .unwrap_or_else(|| StoreError::Unavailable("no answer in time".into()))
    }
}
