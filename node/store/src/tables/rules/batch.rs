//! What a batch reads and writes for the rules. One lock covers all allowances and wait lanes, since a batch learns only
//! as it goes which of them it needs. A batch whose tasks match no rule runs none of this.

use std::collections::BTreeSet;

use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::queues::assigner::Assigner;
use muster_protocol::rules::admission::{RuleChanges, StoredAllowance};
use muster_protocol::rules::allowance::{AllowanceId, AllowanceRow, AllowanceState};
use muster_protocol::rules::wait_lane::{self, WaitLane};

use crate::damage::Damage;
use crate::sql::pages::listed_ids;
use crate::sql::row::Cell;
use crate::sql::{Failure, Row, Sql, Value, Writes, values};
use crate::tables::tasks::jobs::locks;
use crate::tables::tasks::rules_version::{VERSION, check_version};

/// The key is `rules` in ASCII.
pub const LOCK: &str = "SELECT pg_advisory_xact_lock(491261224307)";
const DUE_MAX: usize = 128;
/// Wait lanes of one allowance that a batch chooses from.
const WAIT_LANES_MAX: usize = 32;

pub const UPSERT_ALLOWANCE: &str = "INSERT INTO allowances (id, owner, due_at, state) VALUES (?1, ?2, ?3, ?4)
    ON CONFLICT (id) DO UPDATE SET due_at = excluded.due_at, state = excluded.state";
pub const INSERT_CLAIM: &str =
    "INSERT INTO rule_claims (allowance, task) VALUES (?1, ?2) ON CONFLICT DO NOTHING";

/// A damaged window counts anew.
pub fn read_state(cell: Cell<'_>) -> AllowanceState {
    let read = (!matches!(cell, Cell::Null)).then(|| serde_json::from_slice(cell.bytes()));
    let state = read.transpose().inspect_err(|_| Damage::somewhere_in("allowances").report());
    state.ok().flatten().unwrap_or_default()
}

fn read_allowance(row: &mut Row<'_>) -> Result<(i64, StoredAllowance), Failure> {
    let (version, id, claims, has_wait_lanes) = (row.take()?, row.take()?, row.take()?, row.take()?);
    let (owner, due_at, state) = (row.take::<Option<_>>()?, row.take()?, read_state(row.cell()?));
    let row = owner.map(|owner| AllowanceRow { owner, state, due_at });
    Ok((version, StoredAllowance { id, claims, has_wait_lanes, row }))
}

/// Reads the allowances that the assigner has asked for.
pub async fn load(sql: &Sql<'_>, assigner: &mut Assigner<'_>) -> Result<(), Failure> {
    let missing = assigner.admission.missing();
    if missing.is_empty() {
        return Ok(());
    }
    // A statement of its own, or the next would not see what the lock's last holder has written.
    if !assigner.admission.has_allowances() {
        sql.lock(LOCK, &[]).await?;
    }
    let query = format!(
        "SELECT {VERSION}, wanted.value, (SELECT count(*) FROM rule_claims WHERE allowance = wanted.value),
            (SELECT lane FROM wait_lanes WHERE allowance = wanted.value ORDER BY served_at LIMIT 1) IS NOT NULL,
            a.owner, a.due_at, a.state
        FROM {} LEFT JOIN allowances a ON a.id = wanted.value",
        listed_ids(sql.dialect())
    );
    for (version, allowance) in sql.many(&query, &[Value::Ids(missing)], read_allowance).await? {
        check_version(version, assigner.admission.rules().version)?;
        assigner.admission.add(allowance);
    }
    Ok(())
}

pub async fn due(sql: &Sql<'_>, now: Timestamp) -> Result<Vec<AllowanceId>, Failure> {
    let query = "SELECT id FROM allowances WHERE due_at <= ?1 ORDER BY due_at LIMIT ?2";
    sql.many(query, &values![now, DUE_MAX], |row| row.take()).await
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
    sql.many(query, &values![allowance, WAIT_LANES_MAX], read).await
}

/// Has the assigner admit jobs from the wait lanes of the allowances that have room.
pub async fn serve_wait_lanes(sql: &Sql<'_>, assigner: &mut Assigner<'_>) -> Result<(), Failure> {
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
    fronts.iter().for_each(|rows| assigner.want_allowances_for_rows(rows));
    load(sql, assigner).await?;
    for ((lane, limit), rows) in chosen.into_iter().zip(fronts) {
        assigner.serve_wait_lane(lane, limit, rows);
    }
    Ok(())
}

async fn front(sql: &Sql<'_>, (allowance, party): (AllowanceId, Option<[u8; 16]>)) -> Result<i64, Failure> {
    // An older node leaves the position at 0.
    let query = "SELECT greatest(coalesce((SELECT min(position) FROM wait_lanes WHERE allowance = ?1 AND position > 0), 0),
        coalesce((SELECT max(position) FROM wait_lanes WHERE allowance = ?1 AND party = ?2 AND party IS NOT NULL), 0))";
    sql.one(query, &values![allowance, party], |row| row.take()).await
}

/// Gives the wait lanes that are new or were served their next positions.
async fn position_lanes(sql: &Sql<'_>, changes: &mut RuleChanges) -> Result<(), Failure> {
    let lanes = changes.served_lanes.values().chain(changes.filled_lanes.values());
    let groups: BTreeSet<_> = lanes.map(|lane| (lane.allowance, lane.party)).collect();
    let mut reads = Vec::new();
    for group in &groups {
        reads.push(front(sql, *group));
    }
    let positions = sql.pipelined(reads).await?;
    let lanes = changes.served_lanes.values_mut().chain(changes.filled_lanes.values_mut());
    wait_lane::move_back(lanes, groups.into_iter().zip(positions).collect());
    Ok(())
}

/// It follows the jobs' own rows, which show whether a wait lane is empty.
pub async fn write(sql: &Sql<'_>, changes: &mut RuleChanges) -> Result<(), Failure> {
    position_lanes(sql, changes).await?;
    let mut writes = Writes::default();
    let claims = changes.new_claims.iter().flat_map(|(task, ids)| ids.iter().map(move |id| (*id, *task)));
    writes.add(INSERT_CLAIM, claims.map(|(id, task)| Vec::from(values![id, task])));
    writes.add(
        "DELETE FROM rule_claims WHERE task IN (?1)",
        changes.ended_claims.iter().map(|task| Vec::from(values![*task])),
    );
    let kept = changes.allowances.iter().filter_map(|(id, row)| Some((*id, row.as_ref()?)));
    writes.add(
        UPSERT_ALLOWANCE,
        kept.map(|(id, row)| Vec::from(values![id, row.owner, row.due_at, Json::of(&row.state)])),
    );
    let unused = changes.allowances.iter().filter(|(_, row)| row.is_none());
    writes.add("DELETE FROM allowances WHERE id IN (?1)", unused.map(|(id, _)| Vec::from(values![*id])));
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
        sql.execute(delete, &[Value::ids(changes.served_lanes.keys().copied())]).await?;
    }
    Ok(())
}
