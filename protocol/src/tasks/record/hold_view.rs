//! What each reader sees of a task's hold.

use serde::Serialize;

use super::side::Side;
use super::task_hold::{HoldCause, TaskHold};
use super::{Task, TaskStatus};
use crate::base::time::Timestamp;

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
