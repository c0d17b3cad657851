//! What a batch reads and writes for the rules. An allowance's lock also covers its wait lanes. A
//! batch whose tasks match no rule runs none of this.

use std::collections::{BTreeSet, HashSet};

use futures_util::future::try_join;
use muster_protocol::base::ids::{TaskId, UserId};
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::assigner::Assigner;
use muster_protocol::rules::admission::{Admission, RuleChanges};
use muster_protocol::rules::allowance::{AllowanceId, Bound};
use muster_protocol::rules::wait_lane::{self, WaitLane};
use muster_protocol::rules::wanted::{Wanted, WantedAllowance};

use super::RuleCache;
use super::allowances::{Allowances, SHARED_ROWS};
use crate::sql::locks::Locks;
use crate::sql::{Failure, Row, Sql, Value, Writes, values};
use crate::tables::tasks::jobs::locks;

const DUE_MAX: usize = 128;
/// Wait lanes of one allowance that a batch chooses from.
const WAIT_LANES_MAX: usize = 32;

pub const INSERT_CLAIM: &str =
    "INSERT INTO rule_claims (allowance, task) VALUES (?1, ?2) ON CONFLICT DO NOTHING";

/// Reads the allowances that a batch asks for.
pub struct Loader<'a> {
    pub allowances: Allowances,
    pub cache: &'a RuleCache,
    pub locks: Locks,
}

impl Loader<'_> {
    pub async fn load(
        &mut self,
        sql: &Sql<'_>,
        admission: &mut Admission<'_>,
    ) -> Result<(), Failure> {
        while admission.has_wanted() {
            let Wanted {
                allowances: mut wanted,
                claims,
            } = admission.take_wanted();
            wanted
                .values_mut()
                .for_each(|one| one.needs_lock |= self.cache.holds_jobs(one.id));

            let busy = self
                .lock(sql, wanted.values().filter(|one| one.needs_lock).collect())
                .await?;
            wanted.retain(|id, _| !busy.contains(id));
            let reading = self.allowances.read(sql, wanted.keys().copied().collect());
            let (allowances, claims) = try_join(reading, claims_of(sql, claims)).await?;
            admission.add_claims(claims);

            for (id, stored) in allowances {
                let Some(wanted) = wanted.remove(&id) else {
                    continue;
                };
                let holds_jobs = admission.add(wanted, stored);
                self.cache.set_holds_jobs(
                    id,
                    holds_jobs && matches!(wanted.bound, Some(Bound::Use(_))),
                );
            }
        }

        Ok(())
    }

    /// Only the first locks are in the order that all nodes share. Later ones are not waited for
    /// unless the batch needs them. Returns the allowances that it did not get.
    async fn lock(
        &mut self,
        sql: &Sql<'_>,
        wanted: Vec<&WantedAllowance>,
    ) -> Result<HashSet<AllowanceId>, Failure> {
        let (mut needed, optional): (Vec<_>, Vec<_>) =
            wanted.into_iter().partition(|one| !one.is_optional);
        let keys =
            |all: Vec<&WantedAllowance>| all.into_iter().map(|one| (one.id, one.owner)).collect();
        if self.allowances.has_locks() {
            self.allowances.lock(sql, keys(needed)).await?;
            return self.allowances.try_lock(sql, keys(optional)).await;
        }

        let stalled = match self.locks {
            Locks::Wait => HashSet::new(),
            Locks::Skip => {
                SHARED_ROWS
                    .stalled(sql, optional.iter().map(|one| one.id).collect())
                    .await?
            }
        };
        needed.extend(
            optional
                .into_iter()
                .filter(|one| !stalled.contains(&one.id)),
        );

        self.allowances
            .lock(sql, keys(needed))
            .await
            .map(|()| stalled)
    }
}

async fn claims_of(
    sql: &Sql<'_>,
    tasks: BTreeSet<TaskId>,
) -> Result<Vec<(AllowanceId, TaskId)>, Failure> {
    if tasks.is_empty() {
        return Ok(Vec::new());
    }
    let query = "SELECT allowance, task FROM rule_claims WHERE task = ANY(?1) AND task IS NOT NULL";
    sql.many(query, &[Value::ids(tasks)], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

pub async fn due(sql: &Sql<'_>, now: Timestamp) -> Result<Vec<(AllowanceId, UserId)>, Failure> {
    let query = "SELECT id, owner FROM allowances WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2";
    sql.many(query, &values![now, DUE_MAX], |row| {
        Ok((row.take()?, row.take()?))
    })
    .await
}

async fn wait_lanes(sql: &Sql<'_>, allowance: AllowanceId) -> Result<Vec<WaitLane>, Failure> {
    let query = "SELECT lane, owner, allowance, party, position, served_at,
            (SELECT id FROM work WHERE id = admitted AND phase = 'queued')
        FROM wait_lanes WHERE allowance = ?1 ORDER BY position, served_at LIMIT ?2";
    let read = |row: &mut Row<'_>| {
        Ok(WaitLane {
            lane: row.take()?,
            owner: row.take()?,
            allowance: row.take()?,
            party: row.take()?,
            position: row.take()?,
            served_at: row.take()?,
            admitted: row.take()?,
        })
    };
    sql.many(query, &values![allowance, WAIT_LANES_MAX], read)
        .await
}

/// Has the assigner admit jobs from the wait lanes of the allowances that have room.
pub async fn serve_wait_lanes(
    sql: &Sql<'_>,
    assigner: &mut Assigner<'_>,
    loader: &mut Loader<'_>,
) -> Result<(), Failure> {
    let with_room = assigner.admission.with_room();
    let mut reads = Vec::new();
    for id in &with_room {
        reads.push(wait_lanes(sql, *id));
    }

    let mut chosen = Vec::new();
    for (id, lanes) in with_room.iter().zip(sql.pipelined(reads).await?) {
        chosen.extend(assigner.choose_wait_lanes(*id, lanes));
    }

    let mut reads = Vec::new();
    for (row, limit) in &chosen {
        reads.push(locks::front_of_wait_lane(sql, row.lane, *limit));
    }

    let fronts = sql.pipelined(reads).await?;
    fronts
        .iter()
        .for_each(|rows| assigner.want_allowances_for_rows(rows));
    loader.load(sql, &mut assigner.admission).await?;

    for ((lane, limit), rows) in chosen.into_iter().zip(fronts) {
        assigner.serve_wait_lane(lane, limit, rows);
    }
    Ok(())
}

async fn front(
    sql: &Sql<'_>,
    (allowance, party): (AllowanceId, Option<[u8; 16]>),
) -> Result<i64, Failure> {
    // An older node leaves the position at 0.
    let query = "SELECT greatest(coalesce((SELECT min(position) FROM wait_lanes WHERE allowance = ?1 AND position > 0), 0),
        coalesce((SELECT max(position) FROM wait_lanes WHERE allowance = ?1 AND party = ?2 AND party IS NOT NULL), 0))";
    sql.one(query, &values![allowance, party], |row| row.take())
        .await
}

/// Gives the wait lanes that are new or were served their next positions.
async fn position_lanes(sql: &Sql<'_>, changes: &mut RuleChanges) -> Result<(), Failure> {
    let lanes = changes
        .served_lanes
        .values()
        .chain(changes.filled_lanes.values());
    let groups: BTreeSet<_> = lanes.map(|lane| (lane.allowance, lane.party)).collect();
    let mut reads = Vec::new();
    for group in &groups {
        reads.push(front(sql, *group));
    }

    let positions = sql.pipelined(reads).await?;
    let lanes = changes
        .served_lanes
        .values_mut()
        .chain(changes.filled_lanes.values_mut());
    wait_lane::move_back(lanes, groups.into_iter().zip(positions).collect());
    Ok(())
}

/// It follows the jobs' own rows, which show whether a wait lane is empty.
pub async fn write(
    sql: &Sql<'_>,
    changes: &mut RuleChanges,
    allowances: &Allowances,
) -> Result<(), Failure> {
    position_lanes(sql, changes).await?;
    let mut writes = Writes::default();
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

    allowances.write(&changes.allowances, &mut writes);
    writes.add(
        "INSERT INTO wait_lanes (lane, owner, allowance, served_at, party, position) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
            ON CONFLICT (lane) DO UPDATE SET allowance = excluded.allowance, position = excluded.position
            WHERE wait_lanes.allowance <> excluded.allowance",
        changes.filled_lanes.values().map(|row| Vec::from(values![row.lane, row.owner, row.allowance, row.served_at, row.party, row.position])),
    );

    writes.add(
        "UPDATE wait_lanes SET allowance = ?2, served_at = ?3, admitted = ?4, position = ?5 WHERE lane IN (?1)",
        changes
            .served_lanes
            .values()
            .map(|row| Vec::from(values![row.lane, row.allowance, row.served_at, row.admitted, row.position])),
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
