//! Reads and moves the positions that order a lane. The rules are those of [`Positions`].
//!
//! The column that holds a position is `work.turn`: released schemas keep their names.

use std::collections::HashMap;
use std::sync::LazyLock;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::{Positions, START};
use muster_protocol::tasks::record::terms::{Lane, Priority};

use crate::sql::postgres::session::BY_KEY_SETTINGS;
use crate::sql::{Failure, Row, Sql, values};

/// How many of a client's lower-priority tasks are moved back for a new one. Any others alternate
/// with urgent ones.
const OVERTAKEN_MAX: usize = 32;

static BY_KEY: LazyLock<String> = LazyLock::new(|| {
    BY_KEY_SETTINGS
        .map(|(name, value)| format!("set_config('{name}', '{value}', true)"))
        .join(", ")
});

/// Prepares a transaction that is no batch for [`take`]. A plan that was made for an empty queue
/// would otherwise read all of a full one.
pub async fn plan_by_key(sql: &Sql<'_>) -> Result<(), Failure> {
    sql.lock(&format!("SELECT {}", *BY_KEY), &[]).await
}

/// Like [`plan_by_key`], with a lock. Without that, a client's concurrent tasks would all get the
/// same position.
pub async fn lock_party(sql: &Sql<'_>, job: &Job) -> Result<(), Failure> {
    static LOCK: LazyLock<String> =
        LazyLock::new(|| format!("SELECT pg_advisory_xact_lock(?1), {}", *BY_KEY));
    sql.lock(
        &LOCK,
        &values![i64::from_be_bytes(
            job.party().first_chunk().copied().unwrap_or_default()
        )],
    )
    .await
}

/// Gives a position to each job that needs one. No job waits below its lane's floor.
pub async fn take(
    sql: &Sql<'_>,
    jobs: &[Job],
    floors: &HashMap<Lane, i64>,
    now: Timestamp,
) -> Result<HashMap<TaskId, i64>, Failure> {
    let mut parties: HashMap<[u8; 16], Vec<&Job>> = HashMap::new();
    for job in jobs.iter().filter(|job| job.needs_position()) {
        parties.entry(job.party()).or_default().push(job);
    }
    // Pipelined, because each customer of a client is a party.
    let mut taking = Vec::new();
    for jobs in parties.into_values() {
        taking.push(take_for_party(sql, jobs, floors, now));
    }
    Ok(sql.pipelined(taking).await?.into_iter().flatten().collect())
}

async fn take_for_party(
    sql: &Sql<'_>,
    jobs: Vec<&Job>,
    floors: &HashMap<Lane, i64>,
    now: Timestamp,
) -> Result<Vec<(TaskId, i64)>, Failure> {
    let Some(first) = jobs.first() else {
        return Ok(Vec::new());
    };

    let floor = floors.get(&first.entry_lane()).copied().unwrap_or(START.0);
    let mut positions = read(sql, first, floor).await?;
    let (retried, new): (Vec<&Job>, Vec<&Job>) = jobs
        .iter()
        .partition(|job| job.work.attempt > 0 || job.goes_first);
    let mut taken: Vec<_> = retried
        .iter()
        .map(|job| (job.id, positions.front(now)))
        .collect();

    // Urgent ones first, because only stored jobs can be moved back.
    for priority in [Priority::Urgent, Priority::Normal, Priority::Idle] {
        let mut last = None;
        for job in new.iter().filter(|job| job.priority() == priority) {
            let position = positions.take(priority, now);
            taken.push((job.id, position));
            last = Some((job, position));
        }
        if let Some((job, position)) = last {
            overtake(sql, job, position, &mut positions, floor).await?;
        }
    }

    Ok(taken)
}

async fn read(sql: &Sql<'_>, job: &Job, floor: i64) -> Result<Positions, Failure> {
    let query = "SELECT (SELECT min(turn) FROM work WHERE lane = ?1 AND turn >= ?3),
        (SELECT max(turn) FROM work WHERE party = ?2 AND priority = 0 AND turn >= ?3),
        (SELECT max(turn) FROM work WHERE party = ?2 AND priority = 1 AND turn >= ?3),
        (SELECT max(turn) FROM work WHERE party = ?2 AND priority = 2 AND turn >= ?3)";
    let read = |row: &mut Row<'_>| {
        Ok(Positions {
            lowest: row.take()?,
            highest: [row.take()?, row.take()?, row.take()?],
        })
    };
    sql.one(query, &values![job.entry_lane(), job.party(), floor], read)
        .await
}

/// Moves the party's less urgent jobs behind `position`.
async fn overtake(
    sql: &Sql<'_>,
    job: &Job,
    position: i64,
    positions: &mut Positions,
    floor: i64,
) -> Result<(), Failure> {
    let front = "SELECT id, turn FROM work WHERE party = ?1 AND priority = ?2 AND turn >= ?3
        ORDER BY turn LIMIT ?4 FOR UPDATE SKIP LOCKED";
    let read = |row: &mut Row<'_>| Ok((row.take::<TaskId>()?, row.take::<i64>()?));
    let mut ahead = position;
    for priority in positions.overtaken_by(job.priority()) {
        let mut moved = Vec::new();
        for (id, before) in sql
            .many(
                front,
                &values![job.party(), priority as u8, floor, OVERTAKEN_MAX],
                read,
            )
            .await?
        {
            ahead = positions.move_behind(priority, before, ahead);
            if ahead != before {
                moved.push(Vec::from(values![id, ahead]));
            }
        }

        sql.defer_each("UPDATE work SET turn = ?2 WHERE id IN (?1)", &moved)
            .await?;
    }

    Ok(())
}
