//! When a failed call is tried again.

use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::base::backoff::Backoff;
use tokio_postgres::error::SqlState;

use super::lease::Lease;
use crate::sql::failure::Failure;

const BACKOFF: Backoff = Backoff {
    first_ms: 5,
    max_ms: 250,
};
/// Maximum attempts per call. The call timeout also applies.
const TRIES_MAX: u32 = 100;

/// Commits each statement that a failure asks for by itself. One that times out is skipped, since
/// the next attempt asks for it again.
pub(super) async fn prepare_retry(connection: &Lease, failure: &Failure) -> Result<(), Failure> {
    let Failure::RetryAfter(statements) = failure else {
        return Ok(());
    };
    if !connection.set_at_rest(false) {
        return Ok(());
    }

    for statement in statements {
        let transaction = format!("BEGIN; {statement}; COMMIT");
        match connection.batch(&transaction).await {
            Err(Failure::Sql(error)) if error.code() == Some(&SqlState::QUERY_CANCELED) => {
                connection.batch("ROLLBACK").await?;
            }
            committed => committed?,
        }
    }

    connection.set_at_rest(true);
    Ok(())
}

/// The retry and backoff state of one call.
pub(super) struct Retries {
    tries: u32,
    /// The error of the last attempt.
    last: Option<StoreError>,
}

impl Retries {
    pub fn new() -> Self {
        Self {
            tries: 0,
            last: None,
        }
    }

    /// Backs off after a transient failure. Returns the error if it is permanent or no attempts are
    /// left.
    pub async fn after(&mut self, failure: Failure) -> StoreResult<()> {
        self.tries += 1;
        if !failure.is_transient() || self.tries >= TRIES_MAX {
            return Err(failure.into());
        }
        tracing::debug!(?failure, tries = self.tries, "retrying a store call");
        self.last = Some(failure.into());
        tokio::time::sleep(Duration::from_millis(BACKOFF.delay_ms(self.tries - 1))).await;
        Ok(())
    }

    /// The error to return on timeout.
    pub fn over(self) -> StoreError {
        self.last
            .unwrap_or_else(|| StoreError::Unavailable("no answer in time".into()))
    }
}
