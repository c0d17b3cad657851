//! Migrations that change many rows, or that must parse them. A *rewrite* walks through one table
//! in batches. Each batch is a transaction that also stores how far the rewrite has come.
//!
//! A rewrite must give the same result years later, on the schema that it was written for. So it has
//! its own SQL and its own copy of the shapes that it reads, and uses nothing from `tables`. It
//! leaves a row that it cannot parse as it is, because ordinary reads report such damage.
//!
//! No node is running meanwhile, so a rewrite locks nothing. Triggers fire, but SQLite does not
//! enforce foreign keys.

pub mod answer_times;
pub mod capability_index;
pub mod cron_expressions;
pub mod direct_tasks;
pub mod erasure_indexes;
pub mod file_holds;
mod json_object;
pub mod progress_owners;
pub mod queried_facts;
pub mod rule_time_zones;
pub mod seller_errors;
pub mod task_flags;
pub mod task_records;
pub mod team_terms;
pub mod webhook_expiry;

use futures_util::future::BoxFuture;

use crate::sql::{Sql, SqlFailure, values};

/// The usual number of rows in a batch.
const BATCH_ROWS: usize = 256;

pub(super) struct Rewrite {
    /// A `FROM` clause with the rows to walk through, such as `tasks WHERE status = 'failed'`. Only
    /// the log uses it, to show the progress.
    pub rows: &'static str,
    /// Rewrites the first few rows after a key, which is empty at the start. Returns `None` if there
    /// are no such rows.
    pub batch: for<'a> fn(&'a Sql<'a>, &'a [u8]) -> BoxFuture<'a, BatchResult>,
}

pub(super) type BatchResult = Result<Option<Batch>, SqlFailure>;

pub(super) struct Batch {
    /// How many rows the batch has read.
    pub rows: usize,
    /// Where the next batch goes on.
    pub last_key: Vec<u8>,
}

impl Batch {
    /// Returns the batch that has read the rows with these ids, in this order.
    fn of_ids(ids: &[[u8; 16]]) -> Option<Self> {
        Some(Self {
            rows: ids.len(),
            last_key: ids.last()?.to_vec(),
        })
    }
}

/// Returns the next ids of a table whose rows meet an SQL condition.
async fn next_ids(
    sql: &Sql<'_>,
    table: &str,
    condition: &str,
    after: &[u8],
) -> Result<Vec<[u8; 16]>, SqlFailure> {
    let after: [u8; 16] = after.try_into().unwrap_or_default();
    let query =
        format!("SELECT id FROM {table} WHERE id > ?1 AND {condition} ORDER BY id LIMIT ?2");
    sql.many(&query, &values![after, BATCH_ROWS], |row| row.take())
        .await
}

impl Rewrite {
    pub async fn count_rows(&self, sql: &Sql<'_>) -> Result<u64, SqlFailure> {
        let query = format!("SELECT count(*) FROM {}", self.rows);
        sql.count(&query, &[]).await
    }

    /// Runs the next batch in the caller's transaction. Returns the number of rows that all batches
    /// have read, or `None` if the rewrite is complete.
    pub async fn run_batch(&self, sql: &Sql<'_>) -> Result<Option<u64>, SqlFailure> {
        // The stored position is that number of rows, followed by the last key.
        let read = "SELECT value FROM meta WHERE key = 'rewrite_position'";
        let position: Option<Vec<u8>> = sql.optional(read, &[], |row| row.take()).await?;
        let position = position.unwrap_or_default();
        let (rows_before, after) = position.split_first_chunk().unwrap_or((&[0; 8], &[]));

        let Some(batch) = (self.batch)(sql, after).await? else {
            let delete = "DELETE FROM meta WHERE key = 'rewrite_position'";
            sql.execute(delete, &[]).await?;
            return Ok(None);
        };

        let rows = u64::from_be_bytes(*rows_before) + batch.rows as u64;
        let position = [rows.to_be_bytes().as_slice(), &batch.last_key].concat();
        let upsert = "INSERT INTO meta (key, value) VALUES ('rewrite_position', ?1)
            ON CONFLICT (key) DO UPDATE SET value = excluded.value";
        sql.execute(upsert, &[position.into()]).await?;
        Ok(Some(rows))
    }
}
