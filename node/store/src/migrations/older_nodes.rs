//! Keeps running nodes of an older release away from a PostgreSQL store that they could no longer
//! use. Every node that runs while a migration is pending is such a node.
//!
//! Looking for their writes protects the nodes, but a node that is paused or cut off writes nothing.
//! The [`fence`] protects the data from such a node.

use crate::sql::postgres::tickets::first_writer_id_of_format;
use crate::sql::{Sql, SqlFailure};
use crate::{StoreError, StoreResult};

/// Returns the time of the last write, if the node that made it may still be running.
///
/// A running node writes at least twice a minute, and keeps its sessions open. So the nodes have
/// stopped if a minute has passed, or if all sessions began after the last write. Another role's
/// session hides when it began.
pub(super) async fn recent_write_ms(sql: &Sql<'_>) -> Result<Option<u64>, SqlFailure> {
    let query = "SELECT (extract(epoch FROM last.at) * 1000)::bigint
        FROM (SELECT max(at) AS at FROM writes) last
        WHERE last.at > clock_timestamp() - interval '1 minute' AND EXISTS (
            SELECT FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL
                AND (backend_start IS NULL OR backend_start <= last.at))";
    sql.optional(query, &[], |row| row.take()).await
}

/// Tells nodes that are running from nodes that have just stopped.
#[derive(Default)]
pub(super) struct OlderNodeWatch {
    first_seen_write_ms: Option<u64>,
}

impl OlderNodeWatch {
    /// Takes a result of [`recent_write_ms`]. Fails if a node has written since the first result.
    pub fn observe(&mut self, write_ms: u64) -> StoreResult<()> {
        let Some(first_ms) = self.first_seen_write_ms else {
            tracing::info!(
                "this upgrade needs all older nodes to be stopped. Waiting up to a minute to be sure \
                 that they are"
            );
            self.first_seen_write_ms = Some(write_ms);
            return Ok(());
        };
        if write_ms == first_ms {
            return Ok(());
        }

        Err(StoreError::Unavailable(format!(
            "a node of an older release is still active, and cannot run beside Muster {}. The store was \
             not migrated. To upgrade: 1. stop all nodes, 2. back up the database, 3. run `muster \
             migrate` if `store.migrate` is off, 4. start the new nodes. Workers and clients wait and \
             then resume by themselves",
            env!("CARGO_PKG_VERSION")
        )))
    }
}

/// Makes the database reject all nodes whose release lacks this version. They can then neither commit
/// a transaction, which inserts its node's writer id into `writes`, nor register in the cluster.
pub(super) async fn fence(sql: &Sql<'_>, version: usize) -> Result<(), SqlFailure> {
    let first_writer = first_writer_id_of_format(version);
    require(sql, "writes", &format!("writer >= {first_writer}")).await?;

    // Nodes from before this column are kept out by the migration that adds it.
    let columns = sql.columns("cluster_members").await?;
    if columns.iter().any(|(name, _)| name == "format") {
        require(sql, "cluster_members", &format!("format >= {version}")).await?;
    }
    Ok(())
}

/// Makes a table reject new rows that do not meet an SQL condition.
async fn require(sql: &Sql<'_>, table: &str, condition: &str) -> Result<(), SqlFailure> {
    let statement = format!(
        "ALTER TABLE {table} DROP CONSTRAINT IF EXISTS node_is_too_old,
            ADD CONSTRAINT node_is_too_old CHECK ({condition}) NOT VALID"
    );
    sql.execute_batch(&statement).await
}
