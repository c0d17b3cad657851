//! Decides which workers may continue a task that has step records. A worker must support the
//! version of the handler that wrote the records.

use serde::Deserialize;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::tasks::record::queue_record::ReplayRequirements;

const CONTINUED_VERSIONS_MAX: usize = 16;

/// Declares that a worker can replay step records, and which handler versions it supports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, utoipa::ToSchema)]
#[schema(as = RecordReader)]
pub struct ReplaySupport {
    /// The handler's version. It is assigned to a task when the task's first record is stored.
    pub version: Option<u32>,
    /// Other versions whose tasks the worker can continue; at most 16.
    #[serde(default)]
    pub continues: Vec<u32>,
    /// Whether a replay that does not match fails the task, instead of holding it.
    #[serde(default)]
    pub strict: bool,
    /// Whether the worker calls `POST /tasks/{id}/stopped` after it has lost a claim.
    #[serde(default)]
    pub reports_stops: bool,
}

impl ReplaySupport {
    pub fn check(&self) -> Result<(), Refusal> {
        if self.continues.len() <= CONTINUED_VERSIONS_MAX {
            return Ok(());
        }
        let message = format!("must have at most {CONTINUED_VERSIONS_MAX} versions");
        Err(Refusal::field(
            ErrorCode::InvalidPayload,
            "records.continues",
            message,
        ))
    }

    pub fn versions(&self) -> impl Iterator<Item = u32> + Clone {
        self.version
            .into_iter()
            .chain(self.continues.iter().copied())
    }

    #[must_use]
    pub fn may_continue(&self, requirements: ReplayRequirements) -> bool {
        requirements
            .version
            .is_none_or(|required| self.versions().any(|version| version == required))
    }
}
