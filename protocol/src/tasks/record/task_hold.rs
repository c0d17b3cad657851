//! A *held* task stays open but does not run, because running it could repeat, skip or mismatch an
//! effect. It uses no try and starts no undo.
//!
//! A worker whose code matches can continue a task whose replay has diverged. Every other hold lasts
//! until somebody *releases* it, because only a person can know what the store has forgotten.

use serde::{Deserialize, Serialize};

use super::errors::{error_reason, error_type};
use super::side::Side;
use super::status::TaskStatus;
use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::step_records::record::failed_step;

pub const REPLAY_DIVERGED: &str = "replay_diverged";
/// The limit is low because every change of a task rewrites its hold.
const TEXT_CHARS_MAX: usize = 1_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskHold {
    pub since: Timestamp,
    /// `None` only in the copy of a task that its end user sees.
    pub cause: Option<HoldCause>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HoldCause {
    /// A replay did not match the task's step records. Any other worker process may try.
    ReplayDiverged(Divergence),
    /// The store was restored from a backup, and the work may have been done after that backup.
    StoreRestored,
    /// A failover has lost some of the task's commits.
    CommitsLost,
    /// Nobody can confirm that the task's commits have survived a failover.
    PossibleLoss,
}

impl HoldCause {
    #[must_use]
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::ReplayDiverged(_) => REPLAY_DIVERGED,
            Self::StoreRestored => "store_restored",
            Self::CommitsLost => "commits_lost",
            Self::PossibleLoss => "possible_loss",
        }
    }

    #[must_use]
    pub const fn divergence(&self) -> Option<&Divergence> {
        match self {
            Self::ReplayDiverged(divergence) => Some(divergence),
            Self::StoreRestored | Self::CommitsLost | Self::PossibleLoss => None,
        }
    }
}

impl TaskHold {
    #[must_use]
    pub fn needs_release(&self) -> bool {
        self.cause
            .as_ref()
            .is_some_and(|cause| cause.divergence().is_none())
    }

    /// Returns whether a task with this status is held now. It is not while a worker tries to match
    /// its records. A task that has ended keeps its hold only to pass it on to its cleanups.
    #[must_use]
    pub fn applies_at(&self, status: TaskStatus) -> bool {
        status == TaskStatus::Pending || status == TaskStatus::InProgress && self.needs_release()
    }
}

#[must_use]
pub fn not_held_error() -> Refusal {
    Refusal::with_message(ErrorCode::TaskNotActive, "the task is not held")
}

/// A worker's report that its code does not match a task's step records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The texts describe the worker's code, so only this side may read them.
    pub worker: Side,
    pub step: Option<String>,
    pub message: String,
}

impl Divergence {
    #[must_use]
    pub fn from_error(worker: Side, error: &Json) -> Self {
        Self {
            worker,
            step: failed_step(error).as_deref().map(shorten),
            message: shorten(&error_reason(error).unwrap_or_default()),
        }
    }

    /// Describes an error that the handler itself has raised before it reached its records.
    #[must_use]
    pub fn from_handler_error(worker: Side, error: &Json) -> Self {
        let kind = error_type(error).unwrap_or_else(|| "an error".to_owned());
        let message = format!(
            "Roll the code back, or fix it. Before it reached its recorded steps, the handler raised {kind}: {}",
            error_reason(error).unwrap_or_default()
        );
        Self {
            message: shorten(&message),
            ..Self::from_error(worker, error)
        }
    }
}

fn shorten(text: &str) -> String {
    // PostgreSQL cannot store U+0000 in text.
    truncate_middle(text, TEXT_CHARS_MAX).replace('\0', " ")
}
