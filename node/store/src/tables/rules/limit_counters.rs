//! Locks, reads and writes limit counters. A limit counter tracks how much of a rule's limit is in
//! use, for example by one customer. Each counter has its own lock, so a transaction waits only for
//! others that use the same limit.
//!
//! In SQL, a counter is called an allowance. The column `claims` holds the number of running tasks
//! that count against it. The tasks that it blocks wait in its wait lanes.
//!
//! A counter's row in `allowances` serves as the lock, and stores when the counter must next be
//! checked. The state that changes with every task is in `allowance_versions`. That table's key
//! increases with each change, which keeps lookups fast (see [`crate::tables::agents::outcomes`]).
//!
//! A batch first locks its tasks. It then locks the counters that it is known to need, in id order.
//! If a task turns out to need another counter that is already locked, the batch skips that task.
//!
//! When a worker takes a task, usage counters are read without a lock, so that the worker does not
//! wait for usage reports.

use std::collections::{HashMap, HashSet};

use muster_protocol::base::ids::UserId;
use muster_protocol::base::json::Json;
use muster_protocol::base::time::Timestamp;
use muster_protocol::rules::admission::StoredLimitCounter;
use muster_protocol::rules::limit_counter::{
    IDLE_RETENTION_MS, LimitCounterId, LimitCounterRow, LimitCounterState,
};

use crate::damage::Damage;
use crate::metrics;
use crate::sql::locks::{LockableRows, SharedRows};
use crate::sql::pages::id_list_table;
use crate::sql::row::Cell;
use crate::sql::{CombinedWrites, Dialect, Row, Sql, SqlFailure, Value, values};
use crate::tables::tasks::rules_version::{VERSION, check_version};

const ROWS: LockableRows = LockableRows {
    table: "allowances",
    key: "id",
    strength: "UPDATE",
};
pub const SHARED_ROWS: SharedRows = SharedRows {
    table: "allowances",
    key: "id",
    condition: "true",
};

/// An SQL expression for the newest state of the counter with the alias `a`. It is NULL if the
/// counter has not been written yet.
pub const STATE: &str =
    "(SELECT state FROM allowance_versions v WHERE v.id = a.id ORDER BY version DESC LIMIT 1)";

/// Parses a counter's state. A missing or corrupt state is replaced with an empty one, so counting
/// starts again.
pub fn read_state(cell: Cell<'_>) -> LimitCounterState {
    if matches!(cell, Cell::Null) {
        return LimitCounterState::default();
    }

    serde_json::from_slice(cell.bytes()).unwrap_or_else(|_| {
        Damage::somewhere_in("allowance_versions").report();
        LimitCounterState::default()
    })
}

/// Describes how a counter was stored when it was read, which determines how to write it back.
#[derive(Clone, Copy, Default)]
struct CounterStorage {
    /// The version of the counter's row in `allowance_versions`, if it has one.
    version: Option<i64>,
    due_at: Option<Timestamp>,
}

/// The limit counters that one transaction has locked or read.
pub struct LimitCounterAccess {
    now: Timestamp,
    rules_version: i64,
    has_rules_lock: bool,
    locked: HashSet<LimitCounterId>,
    storage_by_id: HashMap<LimitCounterId, CounterStorage>,
}

impl LimitCounterAccess {
    pub fn new(rules_version: i64, now: Timestamp) -> Self {
        Self {
            now,
            rules_version,
            has_rules_lock: false,
            locked: HashSet::new(),
            storage_by_id: HashMap::new(),
        }
    }

    pub fn has_locks(&self) -> bool {
        !self.locked.is_empty()
    }

    /// Takes the shared lock that prevents the rules from changing. It is required before any
    /// counter is locked.
    async fn lock_rules(&mut self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        if !self.has_rules_lock {
            self.has_rules_lock = true;
            sql.lock(&format!("SELECT  {VERSION}"), &[]).await?;
        }
        Ok(())
    }

    /// Locks counters in id order, and creates the rows that are missing.
    pub async fn lock(
        &mut self,
        sql: &Sql<'_>,
        mut counters: Vec<(LimitCounterId, UserId)>,
    ) -> Result<(), SqlFailure> {
        counters.retain(|(id, _)| self.locked.insert(*id));
        if counters.is_empty() {
            return Ok(());
        }

        self.lock_rules(sql).await?;
        counters.sort_unstable();

        // PostgreSQL locks an existing row even though `WHERE false` prevents the update.
        let lock = "INSERT INTO allowances (id, owner, due_at) VALUES (?1, ?2, ?3)
            ON CONFLICT (id) DO UPDATE SET owner = excluded.owner WHERE false";
        let due_at = self.now.plus_ms(IDLE_RETENTION_MS);
        let rows: Vec<_> = counters
            .into_iter()
            .map(|(id, owner)| Vec::from(values![id, owner, due_at]))
            .collect();
        sql.defer_each(lock, &rows).await
    }

    /// Like [`Self::lock`], but skips the counters that another transaction has locked, and returns
    /// their ids.
    pub async fn try_lock(
        &mut self,
        sql: &Sql<'_>,
        mut counters: Vec<(LimitCounterId, UserId)>,
    ) -> Result<HashSet<LimitCounterId>, SqlFailure> {
        counters.retain(|(id, _)| !self.locked.contains(id));
        let mut locked_by_others = HashSet::new();
        if sql.dialect() == Dialect::Postgres && !counters.is_empty() {
            self.lock_rules(sql).await?;
            locked_by_others = ROWS
                .try_lock(sql, counters.iter().map(|(id, _)| *id).collect())
                .await?;
        }

        counters.retain(|(id, _)| !locked_by_others.contains(id));
        self.lock(sql, counters).await.map(|()| locked_by_others)
    }

    /// Reads counters. Fails with `Conflict` if the rules have changed.
    pub async fn read(
        &mut self,
        sql: &Sql<'_>,
        ids: Vec<LimitCounterId>,
    ) -> Result<Vec<(LimitCounterId, StoredLimitCounter)>, SqlFailure> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }

        let query = counters_query(sql.dialect());
        let values = [Value::Ids(ids), self.now.into()];
        let mut found = Vec::new();
        let rows = metrics::rule_lock_wait(sql.many(&query, &values, read_row)).await?;
        for LoadedCounterRow {
            id,
            rules_version,
            location,
            stored,
        } in rows
        {
            check_version(rules_version, self.rules_version)?;
            self.storage_by_id.insert(id, location);
            found.push((
                id,
                StoredLimitCounter {
                    is_locked: self.locked.contains(&id),
                    ..stored
                },
            ));
        }

        Ok(found)
    }

    /// Adds the writes for counters that this transaction has locked and read. A change of `None`
    /// deletes the counter.
    pub fn write<'a>(
        &self,
        changes: &[(LimitCounterId, Option<LimitCounterRow>)],
        writes: &mut CombinedWrites<'a>,
    ) {
        let mut due_time_updates = Vec::new();
        let mut first_versions = Vec::new();
        let mut next_versions = Vec::new();
        let mut deleted_counters = Vec::new();
        let mut deleted_versions = Vec::new();
        for (id, row) in changes {
            let CounterStorage { version, due_at } =
                self.storage_by_id.get(id).copied().unwrap_or_default();
            let Some(row) = row else {
                deleted_versions.extend(version.map(|version| Vec::from(values![*id, version])));
                deleted_counters.push(Vec::from(values![*id]));
                continue;
            };

            let state = Json::from_value(&row.state);
            match version {
                Some(version) => {
                    next_versions.push(Vec::from(values![*id, version, row.claims, state]))
                }
                None => first_versions.push(Vec::from(values![*id, row.owner, row.claims, state])),
            }

            if row.due_at != due_at {
                due_time_updates.push(Vec::from(values![*id, row.due_at]));
            }
        }

        writes.add(
            "UPDATE allowances SET due_at = ?2 WHERE id IN (?1)",
            due_time_updates,
        );
        writes.add("DELETE FROM allowances WHERE id IN (?1)", deleted_counters);
        writes.add(
            "INSERT INTO allowance_versions (id, version, owner, claims, state) VALUES (?1, 0, ?2, ?3, ?4)",
            first_versions,
        );

        writes.add(
            "UPDATE allowance_versions SET version = version + 1, claims = ?3, state = ?4 WHERE id IN (?1) AND version = ?2",
            next_versions,
        );
        writes.add(
            "DELETE FROM allowance_versions WHERE id IN (?1) AND version = ?2",
            deleted_versions,
        );
    }
}

/// Builds the query that reads counters. Each counter stores its number of running tasks. The tasks
/// are normally recounted only when the counter's next check is due. Counting the rows of
/// `rule_claims` every time would be slow during a long transaction such as a backup, because
/// PostgreSQL then also visits deleted rows.
fn counters_query(dialect: Dialect) -> String {
    let versions = match dialect {
        Dialect::Sqlite => "allowance_versions v ON v.id = wanted.value",
        Dialect::Postgres => {
            "LATERAL (SELECT * FROM allowance_versions WHERE id = wanted.value ORDER BY version DESC LIMIT 1) v ON true"
        }
    };

    let has_wait_lanes = "(SELECT lane FROM wait_lanes WHERE allowance = wanted.value ORDER BY served_at LIMIT 1) IS NOT NULL";
    format!(
        "SELECT wanted.value, {VERSION}, v.version, a.due_at, {has_wait_lanes},
             CASE WHEN v.claims IS NULL OR a.due_at <= ?2
             THEN (SELECT count(*) FROM rule_claims WHERE allowance = wanted.value) ELSE v.claims END,
             a.owner, v.claims, v.state
         FROM {} LEFT JOIN allowances a ON a.id = wanted.value LEFT JOIN {versions}",
        id_list_table(dialect)
    )
}

/// A result row of [`counters_query`].
struct LoadedCounterRow {
    id: LimitCounterId,
    rules_version: i64,
    location: CounterStorage,
    stored: StoredLimitCounter,
}

fn read_row(row: &mut Row<'_>) -> Result<LoadedCounterRow, SqlFailure> {
    let id = row.take()?;
    let rules_version = row.take()?;
    let location = CounterStorage {
        version: row.take()?,
        due_at: row.take()?,
    };

    let has_wait_lanes = row.take()?;
    let claims = row.take()?;
    let owner = row.take::<Option<_>>()?;
    let stored_claim_count = row.take()?;
    let state = read_state(row.cell()?);
    let row = owner.map(|owner| LimitCounterRow {
        owner,
        state,
        due_at: location.due_at,
        claims: stored_claim_count,
    });

    Ok(LoadedCounterRow {
        id,
        rules_version,
        location,
        stored: StoredLimitCounter {
            is_locked: false,
            claims,
            has_wait_lanes,
            row,
        },
    })
}
