//! Detects tasks with corrupt stored data. The store replaces an unreadable JSON document with a
//! placeholder. Such a task must not reach a worker, which would mistake the placeholder for the
//! real document.

use super::record::progress::Checkpoint;
use super::record::{Task, TaskOutcome, TaskStatus};
use crate::base::json::Json;
use crate::step_records::record::RecordPage;

/// The placeholder that the store returns for a corrupt document. The placeholder starts with a
/// space. No client's document can be mistaken for it, because the server trims all JSON that
/// clients send.
pub const PLACEHOLDER: &str =
    r#" {"type":"store_damaged","message":"a stored record of this task is damaged"}"#;

/// The tag name that the store returns for a task whose tags are corrupt. The name starts with a
/// space, which a client's tag cannot do, so the two never collide.
pub const PLACEHOLDER_TAG: &str = " store_damaged";

/// Returns the outcome with which a damaged task ends.
#[must_use]
pub fn damaged_outcome() -> TaskOutcome {
    let document = Json::from_trusted_bytes(PLACEHOLDER.trim_start().into());
    TaskOutcome {
        status: TaskStatus::Cancelled,
        document,
    }
}

#[must_use]
pub fn is_placeholder(document: &Json) -> bool {
    document.as_bytes() == PLACEHOLDER.as_bytes()
}

/// Returns whether the task's input, metadata, token claims or tags are corrupt. An input that was
/// not loaded counts as intact.
#[must_use]
pub fn is_task_damaged(task: &Task) -> bool {
    is_placeholder(&task.input)
        || task.metadata.iter().chain(&task.claims).any(is_placeholder)
        || task.tags.iter().any(|(name, _)| name == PLACEHOLDER_TAG)
}

/// Returns whether the task is open but cannot continue, because one of its documents or its
/// checkpoint is corrupt.
#[must_use]
pub fn must_end_task(task: &Task, checkpoint: Option<&Checkpoint>) -> bool {
    !task.status.is_final()
        && (is_task_damaged(task) || checkpoint.is_some_and(|saved| is_placeholder(&saved.state)))
}

/// Returns whether any of these step records contains a corrupt document.
#[must_use]
pub fn are_records_damaged(page: &RecordPage) -> bool {
    page.records.iter().any(|claimed| {
        let record = &claimed.record;
        let documents = [
            &record.error,
            &record.marks,
            &record.state,
            &record.output,
            &record.result,
            &claimed.outcome,
        ];
        documents.into_iter().flatten().any(is_placeholder)
    })
}
