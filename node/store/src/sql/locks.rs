//! How a transaction that serves many tasks treats the locks of other transactions.

use std::collections::HashSet;

use super::{Failure, Sql, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locks {
    /// It waits, since most locks are held for a round trip or two.
    Wait,
    /// It leaves out the work that would have to wait. Only PostgreSQL uses this.
    Skip,
}

/// Rows that are found by one id, and the strength of their lock.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Lockable {
    pub table: &'static str,
    pub key: &'static str,
    pub strength: &'static str,
}

impl Lockable {
    /// Locks the rows that are free. Returns the ids of those that another transaction has locked.
    pub async fn try_lock(self, sql: &Sql<'_>, ids: Vec<[u8; 16]>) -> Result<HashSet<[u8; 16]>, Failure> {
        if ids.is_empty() {
            return Ok(HashSet::new());
        }
        let Self { table, key, strength } = self;
        let rows = format!("SELECT {key} FROM {table} WHERE {key} = ANY(?1)");
        let query = format!("{rows} AND {key} <> ALL(ARRAY({rows} FOR {strength} SKIP LOCKED))");
        Ok(sql.many(&query, &[Value::Ids(ids)], |row| row.take()).await?.into_iter().collect())
    }
}
