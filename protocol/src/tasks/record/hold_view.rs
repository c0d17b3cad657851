//! A task's hold, and what each reader sees of it.

use serde::Serialize;

use super::Task;
use super::side::Side;
use super::task_hold::{HoldCause, TaskHold};
use crate::base::time::Timestamp;

/// Why an open task does not run. An end user gets only `since`, and so does anybody but the worker's owner if the
/// worker's code is the cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
#[schema(as = TaskHold)]
pub struct HoldView {
    pub since: Timestamp,
    /// `replay_diverged` if the handler's code has changed or is not deterministic. With `store_restored`, `commits_lost`
    /// or `possible_loss`, the task waits until somebody releases it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<&'static str>,
    /// The step at which the replay stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// What has happened, and what to do about it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

fn message_for(cause: &HoldCause) -> String {
    let event = match cause {
        HoldCause::ReplayDiverged(divergence) => return divergence.message.clone(),
        HoldCause::StoreRestored => {
            "The store was restored from a backup, and this work may have been done after that backup."
        }
        HoldCause::CommitsLost => {
            "A database failover lost some of the task's progress, or an answer or event for it."
        }
        HoldCause::PossibleLoss => "A database failover may have lost some of the task's progress.",
    };
    format!("{event} Check its effects, and then release or cancel the task.")
}

impl TaskHold {
    /// Returns the hold for a reader. `may_read` says whether the reader may see a worker's text.
    #[must_use]
    pub fn view(&self, may_read: impl Fn(Side) -> bool) -> HoldView {
        let is_visible = |cause: &&HoldCause| {
            cause
                .divergence()
                .is_none_or(|divergence| may_read(divergence.worker))
        };
        let cause = self.cause.as_ref().filter(is_visible);

        HoldView {
            since: self.since,
            reason: cause.map(HoldCause::reason),
            step: cause.and_then(|cause| cause.divergence()?.step.clone()),
            message: cause.map(message_for),
        }
    }
}

impl Task {
    #[must_use]
    pub fn current_hold(&self) -> Option<&TaskHold> {
        let hold = self.queue.waits.task_hold.as_deref()?;
        hold.applies_at(self.status).then_some(hold)
    }

    /// Holds a task that is not stored yet, until somebody releases it.
    pub fn hold_from_start(&mut self, cause: HoldCause) {
        let record = &mut self.queue;
        record.waits.task_hold = Some(Box::new(TaskHold {
            since: self.created_at,
            cause: Some(cause),
        }));
        record.waits.is_blocked = true;
        record.waits.paused_at = Some(self.created_at);
    }

    #[must_use]
    pub fn hold_view(&self, may_read: impl Fn(Side) -> bool) -> Option<HoldView> {
        Some(self.current_hold()?.view(may_read))
    }
}
