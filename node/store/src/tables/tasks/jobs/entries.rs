//! The table `work`: one entry for each queued job that is open.

use std::collections::HashMap;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::realtime::log::GroupMessage;
use muster_protocol::tasks::lifecycle::job::{Job, Placement, QueueEntry, Subject};
use muster_protocol::tasks::lifecycle::state::{Hold, Phase};

use crate::sql::{Failure, Row, Sql, Value, Writes, values};
use crate::tables::tasks::damaged;

/// What [`read`] takes, of the table under the name `w`.
pub const COLUMNS: &str = "w.lane, w.turn, w.due_at, w.state";

const INSERT: &str = "INSERT INTO work (id, lane, party, phase, available_at, turn, due_at, holder, state, version, owner, priority, message)
    VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11, ?12, ?13)";

const UPDATE: &str = "UPDATE work SET lane = ?2, party = ?3, phase = ?4, available_at = ?5, turn = ?6, due_at = ?7, holder = ?8,
    state = ?9, version = ?10 WHERE id IN (?1)";

/// `None` if an outer join found no entry.
pub fn read(row: &mut Row<'_>, job: TaskId) -> Result<Option<QueueEntry>, Failure> {
    let Some(lane) = row.take()? else {
        return Ok(None);
    };
    Ok(Some(QueueEntry {
        lane,
        position: row.take()?,
        due_at: row.take()?,
        work: damaged::work(row.cell()?, job)?,
    }))
}

fn updated(job: &Job, position: Option<i64>, due_at: Option<Timestamp>) -> Vec<Value<'_>> {
    let phase = match job.work.phase {
        Phase::Delayed(_) => "delayed",
        Phase::Queued => "queued",
        Phase::Claimed => "claimed",
        Phase::Held(_) => "held",
        Phase::Parked => "parked",
        Phase::Limited(_) => "limited",
        Phase::InReview(_) | Phase::Ended(_) => "in_review",
    };

    let holder = match job.work.held().map(|claim| claim.hold) {
        Some(Hold::Socket(holder)) => Some(holder),
        _ => None,
    };
    let available_at = job
        .record()
        .map(|record| record.available_at)
        .unwrap_or_default();

    let state = Json::of(&job.work);
    let version = job.record().and_then(|record| record.version());
    Vec::from(values![
        job.id,
        job.entry_lane(),
        job.party(),
        phase,
        available_at,
        position,
        due_at,
        holder,
        state,
        version
    ])
}

fn inserted(job: &Job, position: Option<i64>, owner: [u8; 16]) -> Vec<Value<'_>> {
    let mut row = updated(job, position, job.work.due_at());
    let message = if let Subject::Message(message) = &job.subject {
        Some(message)
    } else {
        None
    };
    row.extend(values![owner, job.priority() as u8, message]);
    row
}

/// Adds the writes that bring the jobs' entries up to date. `positions` has those of the newly
/// queued.
pub fn write<'a>(
    jobs: &'a [Job],
    positions: &HashMap<TaskId, i64>,
    now: Timestamp,
    writes: &mut Writes<'a>,
) {
    let mut new = Vec::new();
    let mut changed = Vec::new();
    let mut ended = Vec::new();
    for job in jobs {
        let position = job.position().or_else(|| positions.get(&job.id).copied());
        match (&job.placement, job.work.phase) {
            (Placement::Direct, _) | (Placement::Absent { .. }, Phase::Ended(_)) => {}
            (Placement::Absent { owner, .. }, _) => new.push(inserted(job, position, *owner)),
            (Placement::Stored(_), Phase::Ended(_)) => ended.push(Vec::from(values![job.id])),
            (Placement::Stored(entry), _) => {
                // An earlier time stays, so that a renewal changes no index.
                let kept = entry.due_at.filter(|at| *at > now);
                let due_at = job
                    .work
                    .due_at()
                    .map(|due_at| kept.map_or(due_at, |at| at.min(due_at)));
                if job.is_entry_stale() || due_at != entry.due_at {
                    changed.push(updated(job, position, due_at));
                }
            }
        }
    }

    writes.add(INSERT, new);
    writes.add(UPDATE, changed);
    writes.add("DELETE FROM work WHERE id IN (?1)", ended);
}

/// Queues messages for consumer groups.
pub async fn add_messages(sql: &Sql<'_>, messages: &[GroupMessage]) -> Result<(), Failure> {
    let jobs: Vec<Job> = messages.iter().map(GroupMessage::job).collect();
    let rows = jobs
        .iter()
        .zip(messages)
        .map(|(job, message)| inserted(job, job.position(), *message.app.as_bytes()));
    let rows: Vec<_> = rows.collect();
    sql.each(INSERT, &rows).await.map(drop)
}
