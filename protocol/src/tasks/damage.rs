//! Keeps a task with a damaged document from its workers, who would take the store's substitute for
//! the real one.

use super::record::progress::Checkpoint;
use super::record::{Ending, Task, TaskStatus};
use crate::base::json::Json;
use crate::step_records::record::{ClaimedRecord, RecordPage};

/// What the store reads in place of a damaged document. The leading space, which no parsed document
/// keeps, tells the substitute from a peer's copy of this error.
pub const SUBSTITUTE: &str =
    r#" {"type":"store_damaged","message":"a stored record of this task is damaged"}"#;

/// The name of the only tag of a task whose tags are damaged. No client's tag begins with a space.
pub const LOST_TAGS: &str = " store_damaged";

/// How a damaged task ends.
#[must_use]
pub fn ending() -> Ending {
    let document = Json::from_trusted_bytes(SUBSTITUTE.trim_start().into());
    Ending {
        status: TaskStatus::Cancelled,
        document,
    }
}

#[must_use]
pub fn is_lost(document: &Json) -> bool {
    document.as_bytes() == SUBSTITUTE.as_bytes()
}

/// Whether the task's input, metadata, claims or tags are lost. An omitted input counts as intact.
#[must_use]
pub fn in_task(task: &Task) -> bool {
    is_lost(&task.input)
        || task.metadata.iter().chain(&task.claims).any(is_lost)
        || task.tags.iter().any(|(name, _)| name == LOST_TAGS)
}

/// Whether the task is open, and has lost one of its own documents or this checkpoint.
#[must_use]
pub fn stops(task: &Task, checkpoint: Option<&Checkpoint>) -> bool {
    !task.status.is_final()
        && (in_task(task) || checkpoint.is_some_and(|saved| is_lost(&saved.state)))
}

#[must_use]
pub fn in_records(page: &RecordPage) -> bool {
    page.records.iter().any(
        |ClaimedRecord {
             record, outcome, ..
         }| {
            let documents = [
                &record.error,
                &record.marks,
                &record.state,
                &record.output,
                &record.result,
                outcome,
            ];
            documents.into_iter().flatten().any(is_lost)
        },
    )
}
