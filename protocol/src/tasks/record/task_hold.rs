//! A *held* task stays open but does not run, because running it could repeat, skip or mismatch an
//! effect. It uses no try and starts no undo.

use serde::{Deserialize, Serialize};

use super::side::Side;
use super::{Task, TaskStatus, error_reason};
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

/// Why an open task does not run. Another owner and an end user get only `since`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = TaskHold)]
pub struct HoldView<'a> {
    pub since: Timestamp,
    /// `replay_diverged` if the handler's code has changed or is not deterministic.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<&'static str>,
    /// The step at which the replay stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<&'a str>,
    /// What did not match, and what to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<&'a str>,
}

impl Task {
    /// Returns the task's hold, unless a worker is trying to continue the task.
    #[must_use]
    pub fn current_hold(&self) -> Option<&TaskHold> {
        let hold = self.queue.as_ref()?.waits.task_hold.as_deref()?;
        (self.status == TaskStatus::Pending).then_some(hold)
    }

    /// Returns the hold for a reader. `may_read` says whether the reader may see a worker's text.
    #[must_use]
    pub fn hold_view(&self, may_read: impl Fn(Side) -> bool) -> Option<HoldView<'_>> {
        let hold = self.current_hold()?;
        let mut view = HoldView {
            since: hold.since,
            reason: None,
            step: None,
            message: None,
        };

        if let Some(HoldCause::ReplayDiverged(divergence)) = &hold.cause
            && may_read(divergence.worker)
        {
            view.reason = Some("replay_diverged");
            view.step = divergence.step.as_deref();
            view.message = Some(&divergence.message);
        }
        Some(view)
    }
}
