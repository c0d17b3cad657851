//! Finds rows that other transactions have locked. A transaction that changes many tasks uses this
//! to leave out the affected tasks, so that one locked row does not delay all the others.

use std::collections::HashSet;

use super::{Dialect, Sql, SqlFailure, Value};
pub use crate::types::LockPolicy;

/// Describes how to lock a table's rows by id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LockableRows {
    pub table: &'static str,
    /// The name of the id column.
    pub key: &'static str,
    /// The SQL lock strength, such as `UPDATE`.
    pub strength: &'static str,
}

impl LockableRows {
    /// Locks the rows that no other transaction has locked. Returns the ids of the remaining rows,
    /// which could not be locked.
    pub async fn try_lock(
        self,
        sql: &Sql<'_>,
        ids: Vec<[u8; 16]>,
    ) -> Result<HashSet<[u8; 16]>, SqlFailure> {
        if ids.is_empty() || sql.dialect() == Dialect::Sqlite {
            return Ok(HashSet::new());
        }

        let Self {
            table,
            key,
            strength,
        } = self;
        let rows = format!("SELECT {key} FROM {table} WHERE {key} = ANY(?1)");
        let query = format!("{rows} AND {key} <> ALL(ARRAY({rows} FOR {strength} SKIP LOCKED))");
        Ok(sql
            .many(&query, &[Value::Ids(ids)], |row| row.take())
            .await?
            .into_iter()
            .collect())
    }
}

/// Describes rows that many tasks share, such as the counter of a concurrency limit. Under load,
/// these rows are locked nearly all the time. A node that skipped them whenever they are locked, as
/// it does with other rows, would never get to update them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedRows {
    pub table: &'static str,
    pub key: &'static str,
    /// An additional SQL condition that lets the query use the table's index.
    pub condition: &'static str,
}

/// Selects this database role's recent transactions, whose locks are still worth waiting for. A
/// transaction counts as recent until it has run for slightly less than the lock timeout. That age
/// is calculated as 1/25 of the statement timeout.
const RECENT_TRANSACTIONS: &str =
    "SELECT backend_xid FROM pg_stat_activity WHERE backend_xid IS NOT NULL
    AND xact_start > clock_timestamp() - current_setting('statement_timeout')::interval / 25";

impl SharedRows {
    /// Returns the ids of the rows that a long-running transaction has locked.
    ///
    /// The check itself locks rows, but releases them again by rolling back to a savepoint, so that
    /// the caller can still take its locks in the usual order. No other statement may run on the
    /// connection during the check, because the rollback would undo that statement too.
    pub async fn locked_by_long_transactions(
        self,
        sql: &Sql<'_>,
        ids: Vec<[u8; 16]>,
    ) -> Result<HashSet<[u8; 16]>, SqlFailure> {
        if ids.is_empty() {
            return Ok(HashSet::new());
        }

        let Self {
            table,
            key,
            condition,
        } = self;
        let rows = format!(
            "FROM {table} WHERE {key} = ANY(?1) AND {condition} AND xmax <> ALL(ARRAY(SELECT * FROM young))"
        );
        let query = format!(
            "WITH young AS ({RECENT_TRANSACTIONS}) SELECT {key} {rows} AND ctid <> ALL(ARRAY(SELECT ctid {rows} FOR UPDATE SKIP LOCKED))"
        );

        // Clear PostgreSQL's cached copy of `pg_stat_activity`. A transaction would otherwise keep
        // seeing the contents from its first read.
        sql.defer("SELECT pg_stat_clear_snapshot()", &[]).await?;
        sql.defer("SAVEPOINT probe", &[]).await?;
        let stalled = sql
            .many(&query, &[Value::Ids(ids)], |row| row.take())
            .await?;
        sql.defer("ROLLBACK TO probe", &[]).await?;
        sql.defer("RELEASE probe", &[]).await?;
        Ok(stalled.into_iter().collect())
    }
}
