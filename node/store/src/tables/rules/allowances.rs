//! Locks, reads and writes allowances. Each has its own lock, so work waits only for work that
//! shares its limit.
//!
//! The row in `allowances` is that lock, and says when the allowance is due. What changes with
//! every task is in `allowance_versions`, whose key rises with each change, for the reason given in
//! [`crate::tables::outcomes`]. Until a day after the last older node has run, the state stays in
//! `allowances`, where such nodes read it.
//!
//! A batch locks its tasks first, and then the allowances that it knows about, in the order of
//! their ids. If it later needs an allowance that is locked, it skips that job. A claim reads a
//! meter's allowance without locking it, so claims do not wait for usage reports. Older nodes use
//! one lock for all allowances, which newer nodes take in shared mode.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::admission::StoredAllowance;
use muster_protocol::rules::allowance::{AllowanceId, AllowanceRow, AllowanceState, KEPT_IDLE_MS};

use crate::damage::Damage;
use crate::metrics;
use crate::postgres::clocks::any_recent_writer_before;
use crate::sql::locks::{Lockable, SharedRows};
use crate::sql::pages::listed_ids;
use crate::sql::row::Cell;
use crate::sql::{Dialect, Failure, Row, Sql, Value, Writes, values};
use crate::tables::tasks::rules_version::{VERSION, check_version};

/// The first PostgreSQL format with `allowance_versions`.
const FORMAT: usize = 50;
/// Older nodes take this one lock, exclusively, for all allowances. Its key is `rules` in ASCII.
const OLDER_NODES_LOCK: &str = "pg_advisory_xact_lock_shared(491261224307)";
const ROWS: Lockable = Lockable {
    table: "allowances",
    key: "id",
    strength: "UPDATE",
};
pub const SHARED_ROWS: SharedRows = SharedRows {
    table: "allowances",
    key: "id",
    condition: "true",
};

/// The newest state of the allowance `a`.
pub const STATE: &str = "coalesce((SELECT state FROM allowance_versions v WHERE v.id = a.id ORDER BY version DESC LIMIT 1), a.state)";

/// A damaged window counts anew.
pub fn read_state(cell: Cell<'_>) -> AllowanceState {
    let read = (!matches!(cell, Cell::Null)).then(|| serde_json::from_slice(cell.bytes()));
    let state = read
        .transpose()
        .inspect_err(|_| Damage::somewhere_in("allowances").report());
    state.ok().flatten().unwrap_or_default()
}

/// Where an allowance that was read is stored.
#[derive(Clone, Copy, Default)]
struct Location {
    version: Option<i64>,
    due_at: Option<Timestamp>,
    has_older_nodes: bool,
}

/// The allowances of one transaction.
pub struct Allowances {
    now: Timestamp,
    rules_version: i64,
    has_begun: bool,
    locked: HashSet<AllowanceId>,
    locations: HashMap<AllowanceId, Location>,
}

impl Allowances {
    pub fn new(rules_version: i64, now: Timestamp) -> Self {
        Self {
            now,
            rules_version,
            has_begun: false,
            locked: HashSet::new(),
            locations: HashMap::new(),
        }
    }

    pub fn has_locks(&self) -> bool {
        !self.locked.is_empty()
    }

    /// Keeps older nodes and changes of rules out. Both come before any allowance in the order of
    /// locks.
    async fn begin(&mut self, sql: &Sql<'_>) -> Result<(), Failure> {
        if !std::mem::replace(&mut self.has_begun, true) {
            sql.lock(&format!("SELECT {OLDER_NODES_LOCK}, {VERSION}"), &[])
                .await?;
        }
        Ok(())
    }

    /// Locks allowances in the order of their ids, and creates the rows that are missing.
    pub async fn lock(
        &mut self,
        sql: &Sql<'_>,
        mut wanted: Vec<(AllowanceId, UserId)>,
    ) -> Result<(), Failure> {
        wanted.retain(|(id, _)| self.locked.insert(*id));
        if wanted.is_empty() {
            return Ok(());
        }

        self.begin(sql).await?;
        wanted.sort_unstable();

        // PostgreSQL locks an existing row even though the condition keeps it from writing a new
        // version.
        let lock = "INSERT INTO allowances (id, owner, due_at, state) VALUES (?1, ?2, ?3, ?4)
            ON CONFLICT (id) DO UPDATE SET owner = excluded.owner WHERE false";
        let due_at = self.now.plus_ms(KEPT_IDLE_MS);
        let state = Json::of(&AllowanceState::default());
        let rows: Vec<_> = wanted
            .into_iter()
            .map(|(id, owner)| Vec::from(values![id, owner, due_at, &state]))
            .collect();
        sql.defer_each(lock, &rows).await
    }

    /// Like [`Self::lock`], without the allowances that another transaction has locked. Returns
    /// those.
    pub async fn try_lock(
        &mut self,
        sql: &Sql<'_>,
        mut wanted: Vec<(AllowanceId, UserId)>,
    ) -> Result<HashSet<AllowanceId>, Failure> {
        wanted.retain(|(id, _)| !self.locked.contains(id));
        let mut busy = HashSet::new();
        if sql.dialect() == Dialect::Postgres && !wanted.is_empty() {
            self.begin(sql).await?;
            busy = ROWS
                .try_lock(sql, wanted.iter().map(|(id, _)| *id).collect())
                .await?;
        }
        wanted.retain(|(id, _)| !busy.contains(id));
        self.lock(sql, wanted).await.map(|()| busy)
    }

    /// Fails with `Conflict` if the rules have changed.
    pub async fn read(
        &mut self,
        sql: &Sql<'_>,
        ids: Vec<AllowanceId>,
    ) -> Result<Vec<(AllowanceId, StoredAllowance)>, Failure> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }

        let query = query(sql.dialect());
        let values = [Value::Ids(ids), self.now.into()];
        let mut found = Vec::new();
        for (id, version, location, stored) in
            metrics::rule_lock_wait(sql.many(&query, &values, read_row)).await?
        {
            check_version(version, self.rules_version)?;
            self.locations.insert(id, location);
            found.push((
                id,
                StoredAllowance {
                    is_locked: self.locked.contains(&id),
                    ..stored
                },
            ));
        }

        Ok(found)
    }

    /// Adds the writes for allowances that were locked and read. `None` deletes one.
    pub fn write<'a>(
        &self,
        changes: &[(AllowanceId, Option<AllowanceRow>)],
        writes: &mut Writes<'a>,
    ) {
        let mut rows = Vec::new();
        let mut due = Vec::new();
        let mut first = Vec::new();
        let mut next = Vec::new();
        let mut unused = Vec::new();
        let mut outdated = Vec::new();
        for (id, row) in changes {
            let Location {
                version,
                due_at,
                has_older_nodes,
            } = self.locations.get(id).copied().unwrap_or_default();
            if row.is_none() || has_older_nodes {
                outdated.extend(version.map(|version| Vec::from(values![*id, version])));
            }

            let Some(row) = row else {
                unused.push(Vec::from(values![*id]));
                continue;
            };

            let state = Json::of(&row.state);
            match version {
                _ if has_older_nodes => rows.push(Vec::from(values![*id, row.due_at, state])),
                Some(version) => next.push(Vec::from(values![*id, version, row.claims, state])),
                None => first.push(Vec::from(values![*id, row.owner, row.claims, state])),
            }

            due.extend(
                (!has_older_nodes && row.due_at != due_at)
                    .then(|| Vec::from(values![*id, row.due_at])),
            );
        }

        writes.add(
            "UPDATE allowances SET due_at = ?2, state = ?3 WHERE id IN (?1)",
            rows,
        );
        writes.add("UPDATE allowances SET due_at = ?2 WHERE id IN (?1)", due);
        writes.add("DELETE FROM allowances WHERE id IN (?1)", unused);
        writes.add(
            "INSERT INTO allowance_versions (id, version, owner, claims, state) VALUES (?1, 0, ?2, ?3, ?4)",
            first,
        );

        writes.add(
            "UPDATE allowance_versions SET version = version + 1, claims = ?3, state = ?4 WHERE id IN (?1) AND version = ?2",
            next,
        );
        writes.add(
            "DELETE FROM allowance_versions WHERE id IN (?1) AND version = ?2",
            outdated,
        );
    }
}

/// Counting the rows of claims also visits those that have ended, as long as a backup runs. So the
/// count is kept, and is only checked when the allowance is due.
fn query(dialect: Dialect) -> String {
    let (has_older_nodes, versions) = match dialect {
        Dialect::Sqlite => (
            "false".into(),
            "allowance_versions v ON v.id = wanted.value",
        ),
        Dialect::Postgres => (
            any_recent_writer_before(FORMAT),
            "LATERAL (SELECT * FROM allowance_versions WHERE id = wanted.value ORDER BY version DESC LIMIT 1) v ON true",
        ),
    };

    let has_wait_lanes = "(SELECT lane FROM wait_lanes WHERE allowance = wanted.value ORDER BY served_at LIMIT 1) IS NOT NULL";
    format!(
        "SELECT wanted.value, {VERSION}, v.version, a.due_at, {has_older_nodes}, {has_wait_lanes},
             CASE WHEN v.claims IS NULL OR a.due_at <= ?2 OR {has_older_nodes}
             THEN (SELECT count(*) FROM rule_claims WHERE allowance = wanted.value) ELSE v.claims END,
             a.owner, v.claims, coalesce(v.state, a.state)
         FROM {} LEFT JOIN allowances a ON a.id = wanted.value LEFT JOIN {versions}",
        listed_ids(dialect)
    )
}

/// Also returns the version of the rules.
fn read_row(row: &mut Row<'_>) -> Result<(AllowanceId, i64, Location, StoredAllowance), Failure> {
    let id = row.take()?;
    let rules_version = row.take()?;
    let location = Location {
        version: row.take()?,
        due_at: row.take()?,
        has_older_nodes: row.take()?,
    };

    let has_wait_lanes = row.take()?;
    let claims = row.take()?;
    let owner = row.take::<Option<_>>()?;
    let kept_claims = row.take()?;
    let state = read_state(row.cell()?);
    let row = owner.map(|owner| AllowanceRow {
        owner,
        state,
        due_at: location.due_at,
        claims: kept_claims,
    });

    Ok((
        id,
        rules_version,
        location,
        StoredAllowance {
            is_locked: false,
            claims,
            has_wait_lanes,
            row,
        },
    ))
}
