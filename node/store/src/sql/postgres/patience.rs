//! When a failed call is tried again.

use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};

use crate::sql::failure::Failure;

/// First retry delay; doubled for each further retry.
const PAUSE: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(250);
/// Maximum attempts per call. The call timeout also applies.
const TRIES_MAX: u32 = 100;

/// The retry and backoff state of one call.
pub(super) struct Patience {
    pause: Duration,
    tries: u32,
    /// The error of the last attempt.
    last: Option<StoreError>,
}

impl Patience {
    pub fn new() -> Self {
        Self { pause: PAUSE, tries: 0, last: None }
    }

    /// Backs off after a transient failure. Returns the error if it is permanent or no attempts are left.
    pub async fn after(&mut self, failure: Failure) -> StoreResult<()> {
        self.tries += 1;
        if !failure.is_transient() || self.tries >= TRIES_MAX {
            return Err(failure.into());
        }
        tracing::debug!(?failure, tries = self.tries, "retrying a store call");
        self.last = Some(failure.into());
        tokio::time::sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        Ok(())
    }

    /// The error to return on timeout.
    pub fn over(self) -> StoreError {
        self.last.unwrap_or_else(|| StoreError::Unavailable("no answer in time".into()))
    }
}
