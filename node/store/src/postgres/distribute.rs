//! Distributes the tables that store most stream chunks across the worker servers of Citus,
//! PostgreSQL's sharding extension. All other tables stay on the coordinator.

use super::{PostgresSettings, direct, migrate};
use crate::sql::{Sql, SqlFailure, values};
use crate::{StoreError, StoreResult, migrations};

/// Each table, its shard column, and the table with which it is colocated.
const TABLES: [(&str, &str, &str); 3] = [
    ("stream_journals", "journal", "none"),
    ("stream_journal_rows", "journal", "stream_journals"),
    ("stream_segments", "task", "none"),
];

/// Distributes the tables, and returns the number of Citus workers. Tables that are already
/// distributed are left unchanged.
///
/// # Errors
/// Fails if the database has no Citus extension or no worker, or cannot be migrated.
pub async fn distribute(settings: &PostgresSettings<'_>) -> StoreResult<u64> {
    let run = async |sql: Sql<'_>, schema: Option<&str>| {
        let workers = count_workers(&sql).await?;
        Box::pin(migrate(&sql, schema, settings.trusted_roles)).await?;
        migrations::begin_locked(&sql).await?;
        sql.execute_batch("SET LOCAL citus.multi_shard_modify_mode = sequential")
            .await?;

        for (table, column, colocate_with) in TABLES {
            let is_distributed_query = "SELECT 1 FROM pg_dist_partition WHERE logicalrelid = to_regclass(?1) AND partmethod = 'h'";
            if !sql.exists(is_distributed_query, &values![table]).await? {
                // Citus leaves a copy of the table's rows on its coordinator server. Delete that
                // copy, because later erasures of user data would not affect it.
                sql.execute_batch(&format!(
                    "SELECT create_distributed_table('{table}', '{column}', colocate_with => '{colocate_with}');
                    SELECT truncate_local_data_after_distributing_table('{table}')"
                ))
                .await?;
            }
        }

        sql.execute_batch("COMMIT").await.map(|()| workers)
    };
    Ok(Box::pin(direct::with_connection(settings, run)).await?)
}

async fn count_workers(sql: &Sql<'_>) -> Result<u64, SqlFailure> {
    let unavailable = |problem: &str| Err(StoreError::Unavailable(problem.into()).into());
    if !sql
        .exists("SELECT 1 FROM pg_extension WHERE extname = 'citus'", &[])
        .await?
    {
        return unavailable(
            "the database has no Citus extension. Run `CREATE EXTENSION citus` in this database on the \
             Citus coordinator and on each Citus worker",
        );
    }

    match sql
        .count("SELECT count(*) FROM citus_get_active_worker_nodes()", &[])
        .await?
    {
        0 => unavailable("Citus has no worker. Add each with SELECT citus_add_node('HOST', PORT)"),
        workers => Ok(workers),
    }
}
