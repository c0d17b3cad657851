//! Reads a task's JSON documents. A corrupt document is replaced by a placeholder, so that one bad
//! row cannot fail a transaction that changes many tasks. A job is cancelled if it has lost its
//! state, its input or its queue record (the document with its options and its links to related
//! tasks).

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::damage::{self, PLACEHOLDER};
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::lifecycle::state::{JobPhase, JobState};
use muster_protocol::tasks::record::links::TaskLinks;
use muster_protocol::tasks::record::policy::JobPolicy;
use muster_protocol::tasks::record::progress::Checkpoint;
use muster_protocol::tasks::record::queue_record::QueueRecord;
use muster_protocol::tasks::record::tags::Tags;
use muster_protocol::tasks::record::{NOBODY, TaskStatus};

use crate::damage::Damage;
use crate::sql::row::{Cell, damaged_row_error};
use crate::sql::{Row, SqlFailure};

/// The value of `tries_max` that marks a placeholder. A real job never has this value, because it
/// is always allowed to run at least once.
const NO_TRIES: u32 = 0;

/// Reads a JSON column of the table `tasks`.
pub fn read_document(cell: Cell<'_>, task: TaskId) -> Option<Json> {
    cell.json_or(PLACEHOLDER, Damage::for_task("tasks", task))
}

/// Reads `tasks.tags`.
pub fn read_tags(cell: Cell<'_>, task: TaskId) -> Result<Tags, SqlFailure> {
    if matches!(cell, Cell::Null) {
        return Ok(Tags::default());
    }
    let substitute = || Tags::from_iter([(damage::PLACEHOLDER_TAG.into(), String::new())]);
    Ok(cell
        .document_or_report(Damage::for_task("tasks", task))?
        .unwrap_or_else(substitute))
}

/// Reads a checkpoint, which is a state that a worker saved in order to resume the task. The row
/// has the columns `task, seq, state`.
pub fn read_checkpoint(row: &mut Row<'_>, table: &'static str) -> Result<Checkpoint, SqlFailure> {
    let damage = Damage::for_task(table, row.take()?);
    Ok(Checkpoint {
        seq: row.take()?,
        state: row
            .cell()?
            .json_or(PLACEHOLDER, damage)
            .ok_or_else(damaged_row_error)?,
    })
}

/// Reads `work.state`.
pub fn read_work_state(cell: Cell<'_>, job: TaskId) -> Result<JobState, SqlFailure> {
    let substitute = || {
        JobState::new(
            JobPolicy {
                tries_max: NO_TRIES,
                ..JobPolicy::default()
            },
            JobPhase::Parked,
        )
    };
    Ok(cell
        .document_or_report(Damage::for_task("work", job))?
        .unwrap_or_else(substitute))
}

/// Reads `tasks.queue`. If the record is damaged, this returns a placeholder that contains `links`,
/// so that ending or erasing the task still affects the task's relatives.
pub fn read_queue_record(
    cell: Cell<'_>,
    task: TaskId,
    links: TaskLinks,
) -> Result<Option<Box<QueueRecord>>, SqlFailure> {
    if matches!(cell, Cell::Null) {
        return Ok(None);
    }

    let substitute = || {
        let mut record = QueueRecord::for_named_provider(NOBODY, Timestamp::default(), None);
        record.options.policy.tries_max = NO_TRIES;
        record.links = links;
        record.has_cleanups = true;
        record
    };
    Ok(Some(
        cell.document_or_report(Damage::for_task("tasks", task))?
            .unwrap_or_else(substitute),
    ))
}

/// Marks the job for cancellation if some of its stored data was corrupt and has been replaced by a
/// placeholder. The next event that is applied to the job then ends it.
pub fn cancel_if_damaged(mut job: Job) -> Job {
    let policy = job.record().map(|record| record.options.policy);
    let has_lost_state = job.state.policy.tries_max == NO_TRIES;
    let has_lost_record = policy.is_some_and(|policy| policy.tries_max == NO_TRIES);
    if !has_lost_state && !has_lost_record && !job.task().is_some_and(damage::is_task_damaged) {
        return job;
    }

    let review_ms = policy.map_or(0, |policy| policy.review_ms);
    match (
        job.state.status(),
        job.task().and_then(|task| task.ended_at),
    ) {
        // The task's queue state was corrupt, but it can be reconstructed. A completed task stays
        // in the queue only while it waits to be paid, and that phase is `InReview` or `Disputed`.
        (TaskStatus::Completed, Some(ended_at)) if has_lost_state => {
            job.state.phase = if job.task().is_some_and(|task| task.is_disputed()) {
                JobPhase::Disputed
            } else {
                JobPhase::InReview(ended_at.plus_ms(review_ms))
            };
        }
        (status, _) if status.is_final() => {}
        _ => {
            job.state.cancellation =
                Some((Timestamp::default(), damage::damaged_outcome().document))
        }
    }

    job
}

/// The placeholder for a task's saved output, which is a list of parts such as text and tool calls.
/// It has a single part, `chunks_lost`. That part is also what a stream's reader gets for a corrupt
/// chunk.
pub const LOST_PARTS: &str =
    r#"[{"type":"data","data":{},"id":"lost","name":"chunks_lost","seq":1}]"#;
