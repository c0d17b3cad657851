//! Reads and writes the table `work`, which has one entry for each open job. Some of its columns
//! need explaining:
//!
//! * `lane` identifies the queue, and `turn` is the job's position in that queue.
//! * `party` is the fairness group, usually the client. The jobs of different groups are
//!   interleaved.
//! * `holder` is the server process to which the claiming worker is connected, and `socket` is that
//!   connection.
//! * `phase` is `held` while the job waits for an earlier task, `parked` while its handler waits,
//!   `limited` while a rule blocks it, and `in_review` while its price is still to be paid.
//! * Whether a task has a hold is shown by `hold_reason`, not by `phase`.

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::GroupMessage;
use muster_protocol::tasks::lifecycle::job::{Job, JobSubject, QueueEntry, QueuePlacement};
use muster_protocol::tasks::lifecycle::state::{ClaimLiveness, JobPhase};
use muster_protocol::tasks::record::TaskStatus;
use muster_protocol::tasks::record::task_hold::HoldCause;

use crate::sql::{CombinedWrites, Row, Sql, SqlFailure, Value, values};
use crate::tables::losses;
use crate::tables::tasks::damaged;

/// The columns that [`read_entry`] expects. The query must give the table the alias `w`.
pub const COLUMNS: &str = "w.lane, w.turn, w.due_at, w.state";

const INSERT: &str =
    "INSERT INTO work (id, lane, party, phase, available_at, turn, due_at, holder, state, version,
    hold_reason, hold_step, hold_owner, is_cancelling, socket, owner, priority, message)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13, ?14, ?15, ?16, ?17, ?18)";

const UPDATE: &str = "UPDATE work SET lane = ?2, party = ?3, phase = ?4, available_at = ?5, turn = ?6, due_at = ?7, holder = ?8,
    state = ?9, version = ?10, hold_reason = ?11, hold_step = ?12, hold_owner = ?13, is_cancelling = ?14,
    socket = ?15 WHERE id IN (?1)";

/// Reads [`COLUMNS`]. Returns `None` if an outer join found no entry.
pub fn read_entry(row: &mut Row<'_>, job: TaskId) -> Result<Option<QueueEntry>, SqlFailure> {
    let Some(lane) = row.take()? else {
        return Ok(None);
    };
    Ok(Some(QueueEntry {
        lane,
        position: row.take()?,
        due_at: row.take()?,
        state: damaged::read_work_state(row.cell()?, job)?,
    }))
}

fn update_values(job: &Job, position: Option<i64>, due_at: Option<Timestamp>) -> Vec<Value<'_>> {
    let phase = match job.state.phase {
        JobPhase::Delayed(_) => "delayed",
        JobPhase::Queued => "queued",
        JobPhase::Claimed => "claimed",
        JobPhase::BehindEarlierTask(_) => "held",
        JobPhase::Parked => "parked",
        JobPhase::BlockedByRule(_) => "limited",
        JobPhase::Unreleased => "unreleased",
        JobPhase::InReview(_) | JobPhase::Disputed | JobPhase::Ended(_) => "in_review",
    };

    let holder = match job.state.active_claim().map(|claim| claim.liveness) {
        Some(ClaimLiveness::Socket(holder)) => Some(holder),
        _ => None,
    };
    let socket = job.state.active_claim().and_then(|claim| claim.socket);
    let available_at = job
        .record()
        .map(|record| record.available_at)
        .unwrap_or_default();

    let hold_cause = job
        .state
        .current_hold()
        .and_then(|hold| hold.cause.as_ref());
    let divergence = hold_cause.and_then(HoldCause::divergence);
    let hold_owner = match divergence {
        Some(divergence) => divergence.worker.owner,
        None => hold_cause
            .and(job.task())
            .and_then(|task| task.client_owner),
    };

    let state = Json::from_value(&job.state);
    let version = job.record().and_then(|record| record.version());
    Vec::from(values![
        job.id,
        job.entry_lane(),
        job.fairness_group(),
        phase,
        available_at,
        position,
        due_at,
        holder,
        state,
        version,
        hold_cause.map(HoldCause::reason),
        divergence.and_then(|divergence| divergence.step.as_deref()),
        hold_owner,
        job.state.cancellation.is_some(),
        socket.map(u64::cast_signed)
    ])
}

fn insert_values(job: &Job, position: Option<i64>, owner: [u8; 16]) -> Vec<Value<'_>> {
    let mut row = update_values(job, position, job.state.due_at());
    let message = if let JobSubject::Message(message) = &job.subject {
        Some(message)
    } else {
        None
    };
    row.extend(values![owner, job.priority() as u8, message]);
    row
}

/// Adds the writes that bring the jobs' entries up to date. `positions` contains the positions of
/// the newly queued jobs.
pub fn write<'a>(
    jobs: &'a [Job],
    positions: &HashMap<TaskId, i64>,
    now: Timestamp,
    writes: &mut CombinedWrites<'a>,
) {
    let mut inserts = Vec::new();
    let mut updates = Vec::new();
    let mut deletions = Vec::new();
    let mut lost_messages = Vec::new();
    for job in jobs {
        let position = job.position().or_else(|| positions.get(&job.id).copied());
        match (&job.placement, job.state.phase) {
            // A job that ends before its entry is first stored needs none.
            (QueuePlacement::Absent { .. }, JobPhase::Ended(_)) => {}
            (QueuePlacement::Absent { owner, .. }, _) => {
                inserts.push(insert_values(job, position, *owner))
            }
            (QueuePlacement::Stored(_), JobPhase::Ended(status)) => {
                if job.task().is_none() && status != TaskStatus::Completed {
                    lost_messages.push(Vec::from(values![job.id, now]));
                }
                deletions.push(Vec::from(values![job.id]))
            }
            (QueuePlacement::Stored(entry), _) => {
                // Each time a worker renews its claim on a job, the job's due time moves later.
                // Storing every new time would mean updating the index on `due_at`. So if the
                // stored time is earlier than the new one but still in the future, keep the stored
                // time. The only cost is that the job is checked too early.
                let future_due_at = entry.due_at.filter(|at| *at > now);
                let due_at = job
                    .state
                    .due_at()
                    .map(|due_at| future_due_at.map_or(due_at, |at| at.min(due_at)));
                if job.is_entry_stale() || due_at != entry.due_at {
                    updates.push(update_values(job, position, due_at));
                }
            }
        }
    }

    writes.add(INSERT, inserts);
    writes.add(UPDATE, updates);
    writes.add(losses::INSERT_GROUP_MESSAGE, lost_messages);
    writes.add("DELETE FROM work WHERE id IN (?1)", deletions);
}

/// Queues realtime messages for consumer groups. Each message goes to one member of its group.
pub async fn add_messages(sql: &Sql<'_>, messages: &[GroupMessage]) -> Result<(), SqlFailure> {
    let jobs: Vec<Job> = messages.iter().map(GroupMessage::job).collect();
    let rows = jobs
        .iter()
        .zip(messages)
        .map(|(job, message)| insert_values(job, job.position(), *message.app.as_bytes()));
    let rows: Vec<_> = rows.collect();
    sql.execute_for_each(INSERT, &rows).await.map(drop)
}
