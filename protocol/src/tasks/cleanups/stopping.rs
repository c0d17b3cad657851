//! Decides when the code of an ended task has stopped, so that the task's cleanups may start. A
//! refund that overtook a running charge would find nothing to refund.
//!
//! Ending a task does not stop its steps, and only the worker knows when they have stopped. An
//! attempt is *stopping* from the moment it ends until its worker reports that no step runs any
//! more. An attempt becomes stopping when the server takes the claim from a running worker, or when
//! the worker says that an ended attempt has left a step running.

use serde::Deserialize;

use crate::base::error_code::{ErrorCode, Refusal};
use crate::base::ids::{AgentId, TaskId};
use crate::base::json::{Json, given};
use crate::base::time::Timestamp;
use crate::limit;
use crate::limits::{Limits, check_document};
use crate::tasks::record::Task;
use crate::tasks::record::options::invalid_field;
use crate::tasks::record::warnings::TaskWarning;

/// The code of the warning for [`StopProgress::Unconfirmed`].
pub const STARTED_EARLY: &str = "cleanup_started_early";
/// The longest time for which a cleanup waits.
pub const STOP_WAIT_MS: i64 = 60_000;
/// How long a cleanup waits for a worker that never reports, if no record shows a running step. A
/// step that has only just begun has no record yet. The libraries that do not report give an
/// interrupted handler this long to exit.
pub const UNREPORTED_STOP_WAIT_MS: i64 = 5_000;
/// How long a cleanup waits for a request that an interrupted step may have sent.
pub const INTERRUPTED_STEP_WAIT_MS: i64 = 5_000;
const LATE_RESULTS_MAX: usize = 100;

/// An attempt that has ended, but whose steps may still be running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoppingAttempt {
    pub task: TaskId,
    pub attempt: u32,
    pub agent: AgentId,
    /// Whether the worker will report that the steps have stopped.
    pub will_report: bool,
    /// Whether the worker itself has said that a step is still running.
    pub is_self_reported: bool,
}

impl StoppingAttempt {
    /// Describes the attempt that a worker reports on. The worker's claim is over by then, so it is
    /// enough that the agent has worked on the task.
    pub fn reported_by(agent: AgentId, task: &Task, attempt: Option<u32>) -> Result<Self, Refusal> {
        let has_worked = task.queue.recent_workers.contains(&agent);
        if task.provider != agent && !has_worked {
            return Err(ErrorCode::NotFound.into());
        }

        let newest_attempt = task.queue.attempt;
        let attempt = attempt.unwrap_or(newest_attempt);
        if attempt > newest_attempt {
            return Err(invalid_field(
                "attempt",
                "must be one of the task's attempts",
            ));
        }

        Ok(Self {
            task: task.id,
            attempt,
            agent,
            will_report: true,
            is_self_reported: true,
        })
    }
}

/// Reports that an attempt ends, or has ended, while one of its steps is still running.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct StoppingRequest {
    /// Defaults to the newest attempt.
    pub attempt: Option<u32>,
}

/// Reports that no step of an ended attempt is running any more.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
pub struct StoppedRequest {
    /// Defaults to the newest attempt.
    pub attempt: Option<u32>,
    /// The results of up to 100 steps that finished too late to be recorded. A result is kept only if its step has an
    /// undo, which then receives the result.
    #[serde(default)]
    pub results: Vec<LateResult>,
    /// Whether a step was interrupted, so that a request that the step has sent may still arrive. Cleanups then wait five
    /// more seconds, and start with the warning `cleanup_started_early`.
    #[serde(default)]
    pub interrupted: bool,
}

/// The result of a step that finished after its task had ended.
#[derive(Clone, Debug, Deserialize, utoipa::ToSchema)]
pub struct LateResult {
    /// The `key` of the step's record.
    pub step: String,
    /// The record's `result`.
    #[serde(default, deserialize_with = "given")]
    pub result: Option<Json>,
    /// The record's `state`.
    pub state: Option<Json>,
}

impl LateResult {
    #[must_use]
    pub fn bytes(&self) -> usize {
        let documents = self.result.iter().chain(&self.state);
        documents.map(|document| document.as_bytes().len()).sum()
    }
}

impl StoppedRequest {
    /// Validates the results, and returns those that `task` may store. While the task is open, or if
    /// a later attempt has run, the records belong to another attempt.
    pub fn into_results(self, task: &Task, limits: &Limits) -> Result<Vec<LateResult>, Refusal> {
        if self.results.len() > LATE_RESULTS_MAX {
            let message = format!("must have at most {LATE_RESULTS_MAX} items");
            return Err(invalid_field("results", message));
        }
        for late in &self.results {
            for document in late.result.iter().chain(&late.state) {
                check_document(document, "results", limit!(limits, step_result_bytes_max))?;
            }
        }

        let last_attempt = task.queue.attempt;
        if task.status.is_final() && self.attempt.is_none_or(|attempt| attempt == last_attempt) {
            Ok(self.results)
        } else {
            Ok(Vec::new())
        }
    }
}

/// What may still be running of an ended task and of its unsuccessful descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunningWork {
    /// Whether a descendant is marked as cancelled, but has not ended yet.
    pub has_open_cancelled_child: bool,
    /// The time at which the wait for the last stopping attempt runs out.
    pub awaited_until: Option<Timestamp>,
}

/// Whether the cleanups of an ended task may start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopProgress {
    Stopping,
    Stopped,
    /// The cleanups start, although nobody has confirmed that the task's code has stopped.
    Unconfirmed,
}

impl RunningWork {
    #[must_use]
    pub fn progress(&self, ended_at: Timestamp, now: Timestamp) -> StopProgress {
        // Only a report proves that an attempt has stopped, however long ago the attempt ended.
        if !self.has_open_cancelled_child && self.awaited_until.is_none() {
            return StopProgress::Stopped;
        }

        let is_awaited =
            self.has_open_cancelled_child || self.awaited_until.is_some_and(|until| until > now);
        if is_awaited && now < ended_at.plus_ms(STOP_WAIT_MS) {
            StopProgress::Stopping
        } else {
            StopProgress::Unconfirmed
        }
    }
}

/// Returns the warning for [`StopProgress::Unconfirmed`].
#[must_use]
pub fn early_start_warning(now: Timestamp) -> TaskWarning {
    TaskWarning::from_server(
        STARTED_EARLY,
        "The cleanups started although no worker had confirmed that the task's steps and cancelled children had \
         stopped, so a step may have taken effect after its cleanup.",
        "Check the effects of the steps that were running. Keep the workers' library up to date, and let long \
         steps react to a cancellation.",
        now,
    )
}
