//! Links a cleanup task to the task that registered it.

use serde::{Deserialize, Serialize};

use super::TaskStatus;
use crate::base::ids::TaskId;
use crate::base::json::{Json, is_default};
use crate::step_records::record::{StepRecord, StepStatus};

/// Marks a task as a cleanup, and describes the ended task that registered it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CleanupOf {
    pub task_id: TaskId,
    pub status: TaskStatus,
    /// The cleanup task that starts when this cleanup has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<TaskId>,
    /// The ended task's output or error. This field is not stored, but is loaded whenever a worker
    /// claims the cleanup. Erasing the ended task therefore leaves no copy behind.
    #[serde(skip)]
    pub document: Option<Json>,
    /// The step that this cleanup reverses, if the cleanup is an undo.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<UndoneStep>,
    /// Whether the ended task's readers may learn that this cleanup has failed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub shares_status: bool,
    /// Whether the ended task's client has another owner than this cleanup.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_private: bool,
}

/// The step that an undo reverses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoneStep {
    /// The number of the step's record. For a descendant's step, this is the number of the call that
    /// leads to the descendant, or 0 if that call has no record.
    pub number: u32,
    /// For a descendant's step, the descendant and the number of the step's own record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    descendant_step: Option<(TaskId, u32)>,
    pub name: String,
    pub idempotency_key: String,
    /// The step's record, if the step has completed. Like [`CleanupOf::document`], this field is not
    /// stored.
    #[serde(skip)]
    completed_record: Option<Box<StepRecord>>,
}

impl UndoneStep {
    #[must_use]
    pub const fn new(number: u32, name: String, idempotency_key: String) -> Self {
        Self {
            number,
            descendant_step: None,
            name,
            idempotency_key,
            completed_record: None,
        }
    }

    /// Describes this step of `child` as its parent sees it, for which the step is part of a call.
    pub fn move_to_call(&mut self, child: TaskId, call_number: u32) {
        self.descendant_step.get_or_insert((child, self.number));
        self.number = call_number;
    }

    /// Returns the task that has the step's record, and that record's number.
    #[must_use]
    pub fn record_location(&self, ended_task: TaskId) -> (TaskId, u32) {
        self.descendant_step.unwrap_or((ended_task, self.number))
    }

    /// Takes the step's result from the record that has the step's number. The name is compared,
    /// because a reassigned task loses its records and uses their numbers again.
    pub fn load_result(&mut self, record: StepRecord) {
        if record.status == StepStatus::Completed && record.name == self.name {
            self.completed_record = Some(Box::new(record));
        }
    }

    fn view(&self) -> Undoing<'_> {
        let record = self.completed_record.as_deref();
        Undoing {
            step: &self.name,
            key: &self.idempotency_key,
            finished: record.is_some(),
            result: record.and_then(|record| record.result.as_ref()),
            state: record.and_then(|record| record.state.as_ref()),
        }
    }
}

/// The step that an undo must reverse.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct Undoing<'a> {
    /// The step's name.
    pub step: &'a str,
    /// The step's idempotency key.
    pub key: &'a str,
    /// Whether the step is known to have completed. If not, its effect may or may not have happened. This is only ever
    /// true in a claim, and only if the step's task has not been erased.
    pub finished: bool,
    /// The `result` of a finished step's record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<&'a Json>,
    /// The `state` of a finished step's record, which says how the result is encoded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<&'a Json>,
}

/// The outcome of the task that registered a cleanup.
#[derive(Debug, Serialize, utoipa::ToSchema)]
pub struct CleanupOutcome<'a> {
    pub task_id: TaskId,
    pub status: TaskStatus,
    /// The finished task's output. Included only in a claim, and only if that task has not been deleted.
    pub output: Option<&'a Json>,
    /// The finished task's error. Included only in a claim, and only if that task has not been deleted.
    pub error: Option<&'a Json>,
    /// Present only if the cleanup is the undo of a step.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub undoing: Option<Undoing<'a>>,
}

impl CleanupOf {
    #[must_use]
    pub fn outcome(&self) -> CleanupOutcome<'_> {
        let document = self.document.as_ref();
        let has_completed = self.status == TaskStatus::Completed;
        CleanupOutcome {
            task_id: self.task_id,
            status: self.status,
            output: if has_completed { document } else { None },
            error: if has_completed { None } else { document },
            undoing: self.undoes.as_ref().map(UndoneStep::view),
        }
    }
}
