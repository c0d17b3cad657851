//! Assigns positions to jobs in a lane. Jobs are divided into fairness groups, usually one per
//! client, and [`GroupPositions`] chooses positions that interleave the groups.
//!
//! The position is stored in the column `work.turn`, and the group in `work.party`. A lane's
//! *floor* is a position that no job in the lane is below. Queries start their search there.

use std::collections::HashMap;
use std::sync::LazyLock;

use muster_protocol::base::ids::TaskId;
use muster_protocol::base::time::Timestamp;
use muster_protocol::tasks::lifecycle::job::Job;
use muster_protocol::tasks::position::{GroupPositions, LANE_START, first_position, is_held_lane};
use muster_protocol::tasks::record::queue_record::{Lane, Priority};

use crate::sql::postgres::session::BY_KEY_SETTINGS;
use crate::sql::{Row, Sql, SqlFailure, values};

/// When a client submits an urgent task, at most this many of its lower-priority tasks are moved
/// behind the new task. Any others keep their queue positions, so they may still run before some
/// urgent tasks.
const OVERTAKEN_MAX: usize = 32;

static SET_PLANNER_OPTIONS: LazyLock<String> = LazyLock::new(|| {
    BY_KEY_SETTINGS
        .map(|(name, value)| format!("set_config('{name}', '{value}', true)"))
        .join(", ")
});

/// Makes PostgreSQL use index lookups for the rest of the transaction. Otherwise it might plan a
/// full scan while the queue is empty, and keep using that plan once the queue is long. Call this
/// before [`assign`], except in the queue's own transactions, which already have these settings.
pub async fn plan_by_key(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    sql.lock(&format!("SELECT {}", *SET_PLANNER_OPTIONS), &[])
        .await
}

/// Like [`plan_by_key`], but also locks the job's fairness group. Without the lock, the concurrent
/// submissions of one client would all get the same position.
pub async fn lock_fairness_group(sql: &Sql<'_>, job: &Job) -> Result<(), SqlFailure> {
    static LOCK: LazyLock<String> =
        LazyLock::new(|| format!("SELECT pg_advisory_xact_lock(?1), {}", *SET_PLANNER_OPTIONS));
    let lock_key = i64::from_be_bytes(
        job.fairness_group()
            .first_chunk()
            .copied()
            .unwrap_or_default(),
    );
    sql.lock(&LOCK, &values![lock_key]).await
}

/// Returns a position for each job that needs one.
pub async fn assign(
    sql: &Sql<'_>,
    jobs: &[Job],
    floors: &HashMap<Lane, i64>,
    now: Timestamp,
) -> Result<HashMap<TaskId, i64>, SqlFailure> {
    let mut jobs_by_group: HashMap<[u8; 16], Vec<&Job>> = HashMap::new();
    for job in jobs.iter().filter(|job| job.needs_position()) {
        jobs_by_group
            .entry(job.fairness_group())
            .or_default()
            .push(job);
    }

    // The queries are pipelined, because there can be many groups: each customer of a client may
    // have one.
    let mut assignments = Vec::new();
    for jobs in jobs_by_group.into_values() {
        assignments.push(assign_in_group(sql, jobs, floors, now));
    }
    Ok(sql
        .pipelined(assignments)
        .await?
        .into_iter()
        .flatten()
        .collect())
}

async fn assign_in_group(
    sql: &Sql<'_>,
    jobs: Vec<&Job>,
    floors: &HashMap<Lane, i64>,
    now: Timestamp,
) -> Result<Vec<(TaskId, i64)>, SqlFailure> {
    let Some(first) = jobs.first() else {
        return Ok(Vec::new());
    };

    // Held tasks go to the end, because the workers that match none of them have read the others.
    if is_held_lane(first.entry_lane()) {
        return Ok(jobs
            .iter()
            .map(|job| (job.id, first_position(now)))
            .collect());
    }

    let floor = floors
        .get(&first.entry_lane())
        .copied()
        .unwrap_or(LANE_START.0);
    let mut positions = read_group_positions(sql, first, floor).await?;
    // Jobs that have already run, and jobs that are marked `goes_first`, go to the front of the
    // lane.
    let (front_jobs, other_jobs): (Vec<&Job>, Vec<&Job>) = jobs
        .iter()
        .partition(|job| job.state.attempt > 0 || job.goes_first);
    let mut assigned: Vec<_> = front_jobs
        .iter()
        .map(|job| (job.id, positions.front(now)))
        .collect();

    // Give the most urgent jobs their positions first. Normally, an urgent job gets ahead of less
    // urgent jobs by updating their rows. The jobs in this list have no rows yet, so they must be
    // placed in the right order from the start.
    for priority in [Priority::Urgent, Priority::Normal, Priority::Idle] {
        let mut last = None;
        for job in other_jobs.iter().filter(|job| job.priority() == priority) {
            let position = positions.assign(priority, now);
            assigned.push((job.id, position));
            last = Some((job, position));
        }
        if let Some((job, position)) = last {
            move_back_less_urgent(sql, job, position, &mut positions, floor).await?;
        }
    }

    Ok(assigned)
}

/// Reads the lowest position in the job's lane. For each priority, also reads the highest position
/// in the job's fairness group.
async fn read_group_positions(
    sql: &Sql<'_>,
    job: &Job,
    floor: i64,
) -> Result<GroupPositions, SqlFailure> {
    let query = "SELECT (SELECT min(turn) FROM work WHERE lane = ?1 AND turn >= ?3),
        (SELECT max(turn) FROM work WHERE party = ?2 AND priority = 0 AND turn >= ?3),
        (SELECT max(turn) FROM work WHERE party = ?2 AND priority = 1 AND turn >= ?3),
        (SELECT max(turn) FROM work WHERE party = ?2 AND priority = 2 AND turn >= ?3)";
    let read = |row: &mut Row<'_>| {
        Ok(GroupPositions {
            lowest: row.take()?,
            highest: [row.take()?, row.take()?, row.take()?],
        })
    };
    sql.one(
        query,
        &values![job.entry_lane(), job.fairness_group(), floor],
        read,
    )
    .await
}

/// Moves the less urgent jobs of the job's group behind `position`.
async fn move_back_less_urgent(
    sql: &Sql<'_>,
    job: &Job,
    position: i64,
    positions: &mut GroupPositions,
    floor: i64,
) -> Result<(), SqlFailure> {
    let query = "SELECT id, turn FROM work WHERE party = ?1 AND priority = ?2 AND turn >= ?3
        ORDER BY turn LIMIT ?4 FOR UPDATE SKIP LOCKED";
    let read = |row: &mut Row<'_>| Ok((row.take::<TaskId>()?, row.take::<i64>()?));
    let mut last_position = position;
    for priority in positions.overtaken_by(job.priority()) {
        let mut moved = Vec::new();
        let params = values![job.fairness_group(), priority as u8, floor, OVERTAKEN_MAX];
        for (id, old_position) in sql.many(query, &params, read).await? {
            last_position = positions.move_behind(priority, old_position, last_position);
            if last_position != old_position {
                moved.push(Vec::from(values![id, last_position]));
            }
        }

        sql.defer_each("UPDATE work SET turn = ?2 WHERE id IN (?1)", &moved)
            .await?;
    }

    Ok(())
}
