//! Reads and writes the data with which a batch enforces rules. None of this runs if the batch's
//! tasks match no rule.
//!
//! The [`Assigner`] decides which tasks go to which workers, and its `admission`
//! ([`RuleAdmission`]) decides which tasks the rules allow to start. This file loads the rows that
//! they request.
//!
//! Locking a limit counter also protects its wait lanes.
//!
//! To *serve* a wait lane is to release its first jobs. A counter's lanes are served in the order
//! of their positions. Jobs belong to *fairness groups* (the column `party`), such as one group per
//! customer. The positions are assigned so that the groups take turns, and one group with many
//! tasks cannot starve the others.

use std::collections::{BTreeSet, HashSet};

use futures_util::future::try_join;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::assigner::Assigner;
use muster_protocol::rules::admission::{RuleAdmission, RuleChanges};
use muster_protocol::rules::counter_requests::{CounterRequest, CounterRequests};
use muster_protocol::rules::limit_counter::{LimitBound, LimitCounterId};
use muster_protocol::rules::wait_lane::{self, WaitLane};

use super::RuleCache;
use super::limit_counters::{LimitCounterAccess, SHARED_ROWS};
use crate::sql::locks::LockPolicy;
use crate::sql::{CombinedWrites, Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::jobs::locks;

/// The maximum number of due counters that one batch checks.
const DUE_COUNTERS_MAX: usize = 128;
/// The maximum number of one counter's wait lanes that a batch considers.
const WAIT_LANES_MAX: usize = 32;

pub const INSERT_CLAIM: &str =
    "INSERT INTO rule_claims (allowance, task) VALUES (?1, ?2) ON CONFLICT DO NOTHING";

/// Locks and reads the limit counters that a batch requests.
pub struct LimitCounterLoader<'a> {
    pub counters: LimitCounterAccess,
    pub cache: &'a RuleCache,
    pub locks: LockPolicy,
}

impl LimitCounterLoader<'_> {
    pub async fn load(
        &mut self,
        sql: &Sql<'_>,
        admission: &mut RuleAdmission<'_>,
    ) -> Result<(), SqlFailure> {
        while admission.has_requests() {
            let CounterRequests {
                counters: mut requests,
                claimed_tasks: claims,
            } = admission.take_requests();
            for request in requests.values_mut() {
                request.needs_lock |= self.cache.is_blocking(request.id);
            }

            let locked_by_others = self
                .lock(
                    sql,
                    requests
                        .values()
                        .filter(|request| request.needs_lock)
                        .collect(),
                )
                .await?;
            requests.retain(|id, _| !locked_by_others.contains(id));

            let reading = self.counters.read(sql, requests.keys().copied().collect());
            let (counters, claims) = try_join(reading, counted_claims(sql, claims)).await?;
            admission.add_claims(claims);

            for (id, stored) in counters {
                let Some(request) = requests.remove(&id) else {
                    continue;
                };
                let is_blocking = admission.add_counter(request, stored);
                self.cache.set_blocking(
                    id,
                    is_blocking && matches!(request.bound, Some(LimitBound::Use(_))),
                );
            }
        }

        Ok(())
    }

    /// Locks counters, and returns the ids of the optional ones that it skipped.
    ///
    /// The first call in a transaction locks counters in id order, as all nodes do, so it can
    /// safely wait. A later call breaks that order, and waiting could cause a deadlock. Later calls
    /// therefore wait only for the required counters.
    async fn lock(
        &mut self,
        sql: &Sql<'_>,
        requests: Vec<&CounterRequest>,
    ) -> Result<HashSet<LimitCounterId>, SqlFailure> {
        let (mut required, optional): (Vec<_>, Vec<_>) = requests
            .into_iter()
            .partition(|request| !request.is_optional);
        let keys = |requests: Vec<&CounterRequest>| {
            requests
                .into_iter()
                .map(|request| (request.id, request.owner))
                .collect()
        };

        if self.counters.has_locks() {
            self.counters.lock(sql, keys(required)).await?;
            return self.counters.try_lock(sql, keys(optional)).await;
        }

        let long_locked = match self.locks {
            LockPolicy::Wait => HashSet::new(),
            LockPolicy::Skip => {
                SHARED_ROWS
                    .locked_by_long_transactions(
                        sql,
                        optional.iter().map(|request| request.id).collect(),
                    )
                    .await?
            }
        };
        required.extend(
            optional
                .into_iter()
                .filter(|request| !long_locked.contains(&request.id)),
        );

        self.counters
            .lock(sql, keys(required))
            .await
            .map(|()| long_locked)
    }
}

/// Returns the limit counters that these running tasks count against, as pairs of a counter and a
/// task.
async fn counted_claims(
    sql: &Sql<'_>,
    tasks: BTreeSet<TaskId>,
) -> Result<Vec<(LimitCounterId, TaskId)>, SqlFailure> {
    if tasks.is_empty() {
        return Ok(Vec::new());
    }
    let query = "SELECT allowance, task FROM rule_claims WHERE task = ANY(?1) AND task IS NOT NULL";
    sql.many(query, &[Value::ids(tasks)], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

pub async fn due_counters(
    sql: &Sql<'_>,
    now: Timestamp,
) -> Result<Vec<(LimitCounterId, UserId)>, SqlFailure> {
    let query = "SELECT id, owner FROM allowances WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2";
    sql.many(query, &values![now, DUE_COUNTERS_MAX], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

async fn read_wait_lanes(
    sql: &Sql<'_>,
    allowance: LimitCounterId,
) -> Result<Vec<WaitLane>, SqlFailure> {
    // `admitted` is the job that was last released from the lane. It is returned only while it
    // still waits for a worker.
    let query = "SELECT lane, owner, allowance, party, position, served_at,
            (SELECT id FROM work WHERE id = admitted AND phase = 'queued')
        FROM wait_lanes WHERE allowance = ?1 ORDER BY position, served_at LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        Ok(WaitLane {
            lane: row.take()?,
            owner: row.take()?,
            counter_id: row.take()?,
            party: row.take()?,
            position: row.take()?,
            served_at: row.take()?,
            admitted: row.take()?,
        })
    };
    sql.many(query, &values![allowance, WAIT_LANES_MAX], read)
        .await
}

/// Lets the assigner release jobs from the wait lanes of the counters that have spare capacity.
pub async fn serve_wait_lanes(
    sql: &Sql<'_>,
    assigner: &mut Assigner<'_>,
    loader: &mut LimitCounterLoader<'_>,
) -> Result<(), SqlFailure> {
    let counters_with_capacity = assigner.admission.counters_with_capacity();
    let mut reads = Vec::new();
    for id in &counters_with_capacity {
        reads.push(read_wait_lanes(sql, *id));
    }

    let mut chosen_lanes = Vec::new();
    for (id, lanes) in counters_with_capacity
        .iter()
        .zip(sql.pipelined(reads).await?)
    {
        chosen_lanes.extend(assigner.choose_wait_lanes(*id, lanes));
    }

    let mut reads = Vec::new();
    for (row, limit) in &chosen_lanes {
        reads.push(locks::lock_next_in_wait_lane(sql, row.lane, *limit));
    }

    let mut first_jobs_by_lane = sql.pipelined(reads).await?;
    for rows in &mut first_jobs_by_lane {
        assigner.request_counters_for_rows(rows);
    }
    loader.load(sql, &mut assigner.admission).await?;

    for ((lane, limit), rows) in chosen_lanes.into_iter().zip(first_jobs_by_lane) {
        assigner.serve_wait_lane(lane, limit, rows);
    }
    Ok(())
}

/// Returns the position after which to place a fairness group's next wait lane (a queue of jobs
/// that a limit has blocked). Normally this is the position of the group's last lane. However, it
/// is never lower than the position of the limit's first lane, so that a new group cannot jump
/// ahead of all the others.
async fn base_position(
    sql: &Sql<'_>,
    (counter_id, group): (LimitCounterId, Option<[u8; 16]>),
) -> Result<i64, SqlFailure> {
    let query = "SELECT greatest(coalesce((SELECT min(position) FROM wait_lanes WHERE allowance = ?1), 0),
        coalesce((SELECT max(position) FROM wait_lanes WHERE allowance = ?1 AND party = ?2 AND party IS NOT NULL), 0))";
    sql.one(query, &values![counter_id, group], |row| row.take())
        .await
}

/// Assigns new positions to the wait lanes (queues of blocked jobs) that have received or released
/// jobs. The positions decide which lane releases a job next.
async fn reposition_wait_lanes(sql: &Sql<'_>, changes: &mut RuleChanges) -> Result<(), SqlFailure> {
    let lanes = changes
        .served_lanes
        .values()
        .chain(changes.filled_lanes.values());
    let groups: BTreeSet<_> = lanes.map(|lane| (lane.counter_id, lane.party)).collect();
    let mut reads = Vec::new();
    for group in &groups {
        reads.push(base_position(sql, *group));
    }

    let positions = sql.pipelined(reads).await?;
    let lanes = changes
        .served_lanes
        .values_mut()
        .chain(changes.filled_lanes.values_mut());
    wait_lane::move_back(lanes, groups.into_iter().zip(positions).collect());
    Ok(())
}

/// Writes a batch's changes to claims, counters and wait lanes. Call this after saving the jobs,
/// because their rows show whether a wait lane is empty.
pub async fn write(
    sql: &Sql<'_>,
    changes: &mut RuleChanges,
    counters: &LimitCounterAccess,
) -> Result<(), SqlFailure> {
    reposition_wait_lanes(sql, changes).await?;
    let mut writes = CombinedWrites::default();
    let claims = changes
        .new_claims
        .iter()
        .flat_map(|(task, ids)| ids.iter().map(move |id| (*id, *task)));
    writes.add(
        INSERT_CLAIM,
        claims.map(|(id, task)| Vec::from(values![id, task])),
    );

    writes.add(
        "DELETE FROM rule_claims WHERE task IN (?1)",
        changes
            .ended_claims
            .iter()
            .map(|task| Vec::from(values![*task])),
    );

    counters.write(&changes.counters, &mut writes);
    writes.add(
        "INSERT INTO wait_lanes (lane, owner, allowance, served_at, party, position) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
            ON CONFLICT (lane) DO UPDATE SET allowance = excluded.allowance, position = excluded.position
            WHERE wait_lanes.allowance <> excluded.allowance",
        changes.filled_lanes.values().map(|row| Vec::from(values![row.lane, row.owner, row.counter_id, row.served_at, row.party, row.position])),
    );

    writes.add(
        "UPDATE wait_lanes SET allowance = ?2, served_at = ?3, admitted = ?4, position = ?5 WHERE lane IN (?1)",
        changes
            .served_lanes
            .values()
            .map(|row| Vec::from(values![row.lane, row.counter_id, row.served_at, row.admitted, row.position])),
    );

    writes.run(sql).await?;
    if !changes.served_lanes.is_empty() {
        let delete = "DELETE FROM wait_lanes WHERE lane = ANY(?1)
            AND (SELECT min(turn) FROM work WHERE work.lane = wait_lanes.lane AND turn IS NOT NULL) IS NULL";
        sql.defer(delete, &[Value::ids(changes.served_lanes.keys().copied())])
            .await?;
    }

    Ok(())
}
