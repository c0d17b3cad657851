//! Steps as people see them, in the API, the console and traces.

use serde::Serialize;

use crate::base::ids::TaskId;
use crate::base::json::Json;
use crate::base::time::Timestamp;
use crate::step_records::log::LogLine;
use crate::step_records::record::{StepKind, StepRecord, StepStatus};
use crate::tasks::record::{TaskStatus, error_reason};

/// A step, question, call or sleep of a task, without its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct StepView {
    pub number: u32,
    pub kind: StepKind,
    pub name: String,
    pub status: StepStatus,
    /// The number of the step that contains it.
    pub parent: Option<u32>,
    /// The number of times that the step has started.
    pub tries: u32,
    /// The attempt that last ran the step. `null` if a retry inherited the step from the original task.
    pub attempt: Option<u32>,
    /// The start time on the worker's clock.
    pub started_at: Timestamp,
    /// The duration, or the time elapsed so far if the period has not ended.
    pub duration_ms: i64,
    /// The step's last error. It is kept even if a later try succeeded.
    pub error: Option<Json>,
    pub error_reason: Option<String>,
    pub child_task_id: Option<TaskId>,
    /// Whether a replay skipped this step, for example because a deploy renamed it.
    pub left_behind: bool,
}

/// A step with its result and logs, which only the worker's side can see.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct StepDetail {
    #[serde(flatten)]
    pub step: StepView,
    pub result: Option<Json>,
    /// True if the caller may not see the result.
    pub result_hidden: bool,
    /// The lines that the caller may see, oldest first.
    pub logs: Vec<LogLine>,
}

impl StepDetail {
    /// Hides the result if it is an event, or the outcome of a race, which may be an event. A callback
    /// has the headers, query and body with which another service may have authenticated itself.
    pub fn hide_received_event(&mut self) {
        if matches!(
            self.step.kind,
            StepKind::Event | StepKind::Race | StepKind::Branch
        ) {
            self.result = None;
            self.result_hidden = true;
        }
    }
}

/// The outcome and end time of the child task or question that a step is waiting for. The worker
/// may not have written this outcome to the step's record yet.
#[derive(Clone, Copy, Debug)]
pub struct EndedWait {
    pub status: TaskStatus,
    pub at: Option<Timestamp>,
}

impl StepView {
    #[must_use]
    pub fn from_record(
        record: StepRecord,
        ended_wait: Option<EndedWait>,
        task_ended_at: Option<Timestamp>,
        now: Timestamp,
    ) -> Self {
        // An open record can be out of date, so derive its status from the child or question that
        // it waits for. `Withdrawn` means that nothing waits for the step any more, because the
        // task has ended or the child was cancelled.
        let status = match ended_wait {
            _ if !record.status.is_open() => record.status,
            Some(EndedWait {
                status: TaskStatus::Completed,
                ..
            }) => StepStatus::Completed,
            Some(EndedWait {
                status: TaskStatus::Failed,
                ..
            }) => StepStatus::Failed,
            None if task_ended_at.is_none() => record.status,
            _ => StepStatus::Withdrawn,
        };

        let started_at = Timestamp::from_unix_ms(record.started_ms);
        let recorded_end = record.ended_ms.map(Timestamp::from_unix_ms);
        let ended_at = recorded_end
            .or(ended_wait.and_then(|ended_wait| ended_wait.at))
            .or(task_ended_at)
            .unwrap_or(now);

        Self {
            number: record.number,
            kind: record.kind,
            name: record.name,
            status,
            parent: record.parent,
            tries: record.tries,
            // Attempt 0 marks a record that was inherited from an earlier task.
            attempt: Some(record.attempt).filter(|attempt| *attempt > 0),
            started_at,
            duration_ms: if status == StepStatus::Pending {
                0
            } else {
                ended_at.ms_since(started_at).max(0)
            },
            error_reason: record.error.as_ref().and_then(error_reason),
            error: record.error,
            child_task_id: record.child,
            left_behind: record.left_behind,
        }
    }

    #[must_use]
    pub const fn has_failed(&self) -> bool {
        matches!(self.status, StepStatus::Failed | StepStatus::Caught)
    }
}
