//! How a transaction that serves many tasks treats the locks of other transactions.

use std::collections::HashSet;

pub use muster_actors::ports::store::Locks;

use super::{Dialect, Failure, Sql, Value};

/// Rows that are found by one id, and the strength of their lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lockable {
    pub table: &'static str,
    pub key: &'static str,
    pub strength: &'static str,
}

impl Lockable {
    /// Locks the rows that are free. Returns the ids of those that another transaction has locked.
    pub async fn try_lock(
        self,
        sql: &Sql<'_>,
        ids: Vec<[u8; 16]>,
    ) -> Result<HashSet<[u8; 16]>, Failure> {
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

/// Rows that many tasks share, such as a rule's counter. Under load some transaction nearly always
/// holds one, so a node that skipped every locked row would never get it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SharedRows {
    pub table: &'static str,
    pub key: &'static str,
    /// A further condition that lets the table's index find the rows.
    pub condition: &'static str,
}

/// The transactions of this role that have run for less time than a shared transaction waits for a
/// lock.
const YOUNG_TRANSACTIONS: &str =
    "SELECT backend_xid FROM pg_stat_activity WHERE backend_xid IS NOT NULL
    AND xact_start > clock_timestamp() - current_setting('statement_timeout')::interval / 25";

impl SharedRows {
    /// Returns the ids of the rows that a long transaction has locked. It keeps no lock, so the
    /// caller can take the others in their usual order. It rolls back to a savepoint, so no other
    /// statement may run beside it.
    pub async fn stalled(
        self,
        sql: &Sql<'_>,
        ids: Vec<[u8; 16]>,
    ) -> Result<HashSet<[u8; 16]>, Failure> {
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
            "WITH young AS ({YOUNG_TRANSACTIONS}) SELECT {key} {rows} AND ctid <> ALL(ARRAY(SELECT ctid {rows} FOR UPDATE SKIP LOCKED))"
        );

        // PostgreSQL would otherwise repeat what this transaction has first read of the others.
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
