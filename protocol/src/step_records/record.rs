//! The stored record of one operation of a task's handler, such as a step, a question or a call to
//! a child task.
//!
//! A *steering message* is an extra instruction that the client sends to a running task.

use serde::{Deserialize, Serialize};

use crate::base::ids::TaskId;
use crate::base::json::{Json, given, is_default};
use crate::base::text_forms::text_forms;
use crate::base::time::Timestamp;

text_forms! {
    /// The kind of operation that a record describes.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum StepKind {
        /// A function that runs once.
        #[default]
        Step = "step",
        /// A question for any JSON.
        Question = "question",
        /// A question for consent.
        Approval = "approval",
        /// A child task.
        Call = "call",
        /// A pause.
        Sleep = "sleep",
        /// A steering message that the handler received.
        Message = "message",
        /// A wait for an external event.
        Event = "event",
        /// A wait for the first of several branches.
        Race = "race",
        /// One branch of a race.
        Branch = "branch",
        /// The handler itself. This record has the number 0, and is not shown.
        Handler = "handler",
    }
}

text_forms! {
    /// The status of an operation.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
    #[serde(rename_all = "snake_case")]
    pub enum StepStatus {
        /// The task is a retry of a failed task, and has not run this operation yet.
        Pending = "pending",
        /// It has begun.
        Running = "running",
        /// It waits for an answer, a child or a time.
        Waiting = "waiting",
        /// It has a result.
        #[default]
        Completed = "completed",
        /// The operation failed, and the handler caught the error. A replay raises the error again.
        Caught = "caught",
        /// The operation failed, and the handler did not catch the error. The next attempt runs the
        /// operation again.
        Failed = "failed",
        /// The operation was abandoned. Either another branch of a race finished first, or the task
        /// ended while the operation was still open.
        Withdrawn = "withdrawn",
    }
}

impl StepStatus {
    #[must_use]
    pub const fn is_open(self) -> bool {
        matches!(self, Self::Running | Self::Waiting)
    }
}

/// The record of one handler operation. The worker writes it, and later claims include it for replay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct StepRecord {
    /// Identifies the record within its task. Records are numbered from 1. A record's number is
    /// always higher than the number of its `parent`.
    pub number: u32,
    /// Increases with each write within the task. A write is ignored if the stored record has a higher revision.
    pub revision: u32,
    /// The key that identifies the operation during a replay.
    pub key: String,
    pub kind: StepKind,
    /// The display name.
    pub name: String,
    pub status: StepStatus,
    /// The number of the enclosing record, if this operation runs inside another operation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub parent: Option<u32>,
    /// A hash of its arguments.
    #[serde(default, skip_serializing_if = "is_default")]
    pub digest: Option<String>,
    /// The number of times that the operation has started.
    #[serde(default)]
    pub tries: u32,
    /// The attempt that last ran the operation. 0 if a retry inherited the record from the original task.
    #[serde(default)]
    pub attempt: u32,
    /// When it began, in Unix milliseconds of the worker's clock.
    #[serde(default)]
    pub started_ms: i64,
    /// When it ended, in Unix milliseconds of the worker's clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ended_ms: Option<i64>,
    /// Shows which operations had already completed when this operation began. The value is the
    /// highest `order` of any record at that time.
    #[serde(default)]
    pub began: u32,
    /// The operation's position in order of completion.
    #[serde(default, skip_serializing_if = "is_default")]
    pub order: Option<u32>,
    /// The id of the question that it asks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub question: Option<String>,
    /// The child that it calls.
    #[serde(default, skip_serializing_if = "is_default")]
    pub child: Option<TaskId>,
    /// The number of the event that the operation received.
    #[serde(default, skip_serializing_if = "is_default")]
    pub event: Option<u32>,
    /// Whether a replay skipped this record.
    #[serde(default, skip_serializing_if = "is_default")]
    pub left_behind: bool,
    /// Whether the operation ran after a failure in the same try, for example to issue a refund.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cleanup: bool,
    /// `{"type", "message"}`
    #[serde(default, skip_serializing_if = "is_default")]
    pub error: Option<Json>,
    /// Any JSON that refers to the task's output stream. If the task is retried, the new task does
    /// not inherit this field, because the new task has its own stream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub marks: Option<Json>,
    /// Any other JSON that the worker needs in a replay.
    #[serde(default, skip_serializing_if = "is_default")]
    pub state: Option<Json>,
    /// The stream parts that the operation wrote. A retry writes these parts again.
    #[serde(default, skip_serializing_if = "is_default")]
    pub output: Option<Json>,
    /// Any JSON.
    #[serde(
        default,
        deserialize_with = "given",
        skip_serializing_if = "is_default"
    )]
    pub result: Option<Json>,
}

impl StepRecord {
    /// Returns approximately how many bytes the record takes in the store.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const FIXED_BYTES: usize = 128;
        let document_sizes = [
            &self.error,
            &self.marks,
            &self.state,
            &self.output,
            &self.result,
        ];
        let document_sizes = document_sizes
            .into_iter()
            .flatten()
            .map(|document| document.as_bytes().len());

        let texts = [&self.digest, &self.question]
            .into_iter()
            .flatten()
            .chain([&self.key, &self.name]);
        FIXED_BYTES + document_sizes.sum::<usize>() + texts.map(String::len).sum::<usize>()
    }
}

/// A record for the worker that continues its task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct ClaimedRecord {
    #[serde(flatten)]
    pub record: StepRecord,
    /// If the operation was waiting, the result that has since arrived. For a question, this is the
    /// `answer` part of the stream. For a call to a child task, it is the finished child.
    #[serde(skip_serializing_if = "is_default")]
    pub outcome: Option<Json>,
    /// If the outcome is an answer: when it was given, or when its question expired.
    #[serde(skip_serializing_if = "is_default")]
    pub answered_at: Option<Timestamp>,
}

/// A page of a task's records, ordered by number.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct RecordPage {
    pub records: Vec<ClaimedRecord>,
    /// Pass this as `from` to `GET /tasks/{id}/records` for the next page. `null` on the last page.
    #[schema(required)]
    pub next: Option<u32>,
}

/// Returns the name of the step in which a task's error occurred.
#[must_use]
pub fn failed_step(error: &Json) -> Option<String> {
    #[derive(Deserialize)]
    struct Error {
        details: Details,
    }
    #[derive(Deserialize)]
    struct Details {
        step: String,
    }
    error.parse().ok().map(|Error { details }| details.step)
}
