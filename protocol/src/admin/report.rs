//! The report on what happened to one task, which the console and `muster task show` display. A
//! task's timeline is divided into periods, such as waiting in the queue or running on a worker.
//!
//! The report also lists the task's cleanups.

use serde::Serialize;
use utoipa::ToSchema;

use super::AgentRef;
use super::stored::TaskRow;
use crate::base::ids::{MessageId, TaskId};
use crate::base::json::Json;
use crate::step_records::log::LogLine;
use crate::tasks::cleanups::CleanupView;
use crate::tasks::events::view::TaskEvent;
use crate::tasks::lifecycle::periods::TaskPeriod;
use crate::tasks::record::TaskStatus;
use crate::tasks::record::prerequisite::AwaitedCleanup;
use crate::tasks::record::questions::TaskQuestion;
use crate::tasks::record::queue_record::ScheduledBy;
use crate::tasks::record::warnings::WarningView;
use crate::tasks::steps::view::StepView;
use crate::usage::view::TaskUsage;

/// A period of a task, with its worker and a description.
#[derive(Debug, Serialize, ToSchema)]
pub struct PeriodRow {
    #[serde(flatten)]
    pub period: TaskPeriod,
    /// The duration, or the time elapsed so far if the period has not ended.
    pub duration_ms: i64,
    pub worker: Option<AgentRef>,
    pub title: String,
    pub explanation: String,
}

/// The message, offer or vote that started a task.
#[derive(Debug, Serialize, ToSchema)]
pub struct TriggerRow {
    /// `message`, `offer` or `vote`.
    pub kind: &'static str,
    pub from: AgentRef,
    pub message_id: Option<MessageId>,
}

/// A cleanup that a task has deferred.
#[derive(Debug, Serialize, ToSchema)]
pub struct CleanupRow {
    #[serde(flatten)]
    pub cleanup: CleanupView,
    /// The status of the cleanup's task, or of that task's newest retry. It is absent if the cleanup was not submitted.
    /// It is also absent for another owner's cleanup, unless that cleanup is an undo.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub task_status: Option<TaskStatus>,
}

/// A task with its periods, its children and its answer.
#[derive(Debug, Serialize, ToSchema)]
pub struct TaskReport {
    #[serde(flatten)]
    pub row: TaskRow,
    /// The schedule that started the task.
    pub schedule: Option<ScheduledBy>,
    pub trigger: Option<TriggerRow>,
    /// The task that deferred this one as its cleanup.
    pub cleanup_of: Option<TaskId>,
    /// The task's cleanups, in the order in which the task deferred them.
    pub cleanups: Vec<CleanupRow>,
    /// The cleanup of an earlier task that must end before this retry starts.
    pub waiting_for_cleanup: Option<AwaitedCleanup>,
    /// The last 500 periods.
    pub periods: Vec<PeriodRow>,
    /// The newest 100 children that the caller can see.
    pub children: Vec<TaskRow>,
    pub child_count: u64,
    /// The newest 100 children with a `payment` that the caller may see.
    pub priced_children: Vec<TaskRow>,
    pub priced_child_count: u64,
    /// The newest 200 steps, plus older steps that failed or were skipped by a replay.
    pub steps: Vec<StepView>,
    pub step_count: u64,
    pub usage: TaskUsage,
    /// The handler's log, as far as the caller may see it.
    pub logs: Vec<LogLine>,
    /// The name of the step whose error has ended the task.
    pub failed_step: Option<String>,
    /// The task's warnings, followed by the reason why no worker claims the task, if there is one.
    pub warnings: Vec<WarningView>,
    /// The answer so far. Null if the stream is too large to combine into parts.
    #[schema(value_type = Option<Vec<Object>>)]
    pub parts: Option<Json>,
    /// The sequence number of the last output chunk that is included in `parts`.
    pub last_seq: u64,
    /// The open questions.
    pub questions: Vec<TaskQuestion>,
    /// The names of the events that the task is waiting for while it is parked.
    pub awaited_events: Vec<String>,
    /// The newest 100 events, oldest first, each with the beginning of its body.
    pub events: Vec<TaskEvent>,
    pub error_reason: Option<String>,
}

/// Formats a duration for people, in at most two units.
#[must_use]
pub fn format_duration(ms: i64) -> String {
    let seconds = ms / 1_000;
    match seconds {
        ..1 => format!("{} ms", ms.max(0)),
        1..60 => format!("{seconds}.{} s", ms / 100 % 10),
        60..3_600 => format!("{} min {} s", seconds / 60, seconds % 60),
        3_600..86_400 => format!("{} h {} min", seconds / 3_600, seconds / 60 % 60),
        _ => format!("{} d {} h", seconds / 86_400, seconds / 3_600 % 24),
    }
}
