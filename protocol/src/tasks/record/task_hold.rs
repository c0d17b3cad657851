//! A *held* task stays open but does not run, because running it could repeat, skip or mismatch an
//! effect. It uses no try and starts no undo.

use serde::{Deserialize, Serialize};

use super::errors::error_reason;
use super::side::Side;
use crate::base::json::Json;
use crate::base::text::truncate_middle;
use crate::base::time::Timestamp;
use crate::step_records::record::failed_step;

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
        let shorten = |text: String| truncate_middle(&text, TEXT_CHARS_MAX).into_owned();
        Self {
            worker,
            step: failed_step(error).map(shorten),
            message: error_reason(error).map(shorten).unwrap_or_default(),
        }
    }
}
