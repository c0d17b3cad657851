//! What a provider reports about unfinished work: its progress and its checkpoint.

use serde::Serialize;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;

/// A task's progress in percent.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percent(f64);

// A percentage is never NaN.
impl Eq for Percent {}

impl Percent {
    /// Returns `None` unless `percent` is between 0 and 100.
    #[must_use]
    pub fn new(percent: f64) -> Option<Self> {
        (0.0..=100.0).contains(&percent).then_some(Self(percent))
    }

    #[must_use]
    pub const fn get(self) -> f64 {
        self.0
    }
}

/// The provider's latest progress report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TaskProgress {
    pub percent: Percent,
    pub message: Option<String>,
}

/// Saved state from which the provider resumes after a crash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct Checkpoint {
    /// A sequence number that the provider chooses. The checkpoint with the highest number is kept.
    pub seq: u64,
    /// Any JSON that the provider needs in order to resume.
    pub state: Json,
}

impl Checkpoint {
    /// Returns whether this checkpoint replaces the stored one. Returns `false` for a duplicate.
    ///
    /// # Errors
    /// Fails with `stale_checkpoint` if the stored checkpoint is newer, and with `seq_conflict` if
    /// it has the same sequence number but a different state.
    pub fn replaces(&self, stored: Option<&Self>) -> Result<bool, Refusal> {
        match stored {
            Some(stored) if stored.seq > self.seq => {
                Err(Refusal::new(ErrorCode::StaleCheckpoint).with_detail("seq", &stored.seq))
            }
            Some(stored) if stored.seq == self.seq && stored.state == self.state => Ok(false),
            Some(stored) if stored.seq == self.seq => {
                Err(Refusal::new(ErrorCode::SeqConflict).with_detail("seq", &stored.seq))
            }
            _ => Ok(true),
        }
    }
}
