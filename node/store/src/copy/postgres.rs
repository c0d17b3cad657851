//! Uses a PostgreSQL database as the source or the target of `muster store copy`. Each side runs in
//! one transaction.

use super::{CopyReport, StoreConnections, copy_error, require_empty};
use crate::catalog::TABLES;
use crate::logs::journals;
use crate::migrations;
use crate::postgres::direct::with_connection;
use crate::postgres::{self, PostgresSettings};
use crate::sql::{Sql, SqlFailure};

/// Returns whether the database contains Muster's tables. This is false if the first migrations
/// were interrupted before they created `ledger_entries`.
async fn has_store(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    sql.exists("SELECT 1 WHERE to_regclass('muster_schema') IS NOT NULL AND to_regclass('ledger_entries') IS NOT NULL", &[]).await
}

async fn require_unused(sql: &Sql<'_>, side: &str) -> Result<(), SqlFailure> {
    // The store counts as in use if the database has another connection and the store was written
    // recently. A running node meets both conditions, because it writes at least twice a minute. A
    // connection alone proves nothing: it may be working on another schema, and its application
    // name can be anything.
    let used = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL
        AND application_name NOT IN ('muster store copy', 'psql', 'pg_dump') AND pid <> pg_backend_pid()
        AND EXISTS (SELECT 1 FROM writes WHERE at > now() - interval '1 minute')";
    if sql.exists(used, &[]).await? {
        Err(copy_error(format!(
            "the {side} is in use by a node: stop all its nodes first. If the nodes have just stopped, \
             wait a minute"
        )))
    } else {
        Ok(())
    }
}

pub async fn with_source(
    settings: &PostgresSettings<'_>,
    run: impl AsyncFnOnce(StoreConnections<'_>) -> Result<CopyReport, SqlFailure>,
) -> Result<CopyReport, SqlFailure> {
    with_connection(settings, async |sql, _| {
        if !has_store(&sql).await? {
            return Err(copy_error(
                "there is no store in the source database. If Muster's tables are in a separate schema, \
                 set `store.schema`",
            ));
        }

        require_unused(&sql, "source").await?;
        sql.execute_batch("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
        migrations::migrate_uncommitted(&sql).await?;

        // Move all stream chunks out of the temporary journals. Like the migrations, this is never
        // committed.
        for journal in sql
            .many("SELECT DISTINCT journal FROM streams WHERE journal IS NOT NULL", &[], |row| row.take())
            .await?
        {
            while Box::pin(journals::detach_batch(&sql, journal)).await? {}
        }

        let copied = run(StoreConnections { main: sql, analytics: sql }).await?;
        let is_source_marked =
            sql.execute_batch("ROLLBACK").await.is_ok() && sql.execute_batch(postgres::MARK_COPIED).await.is_ok();
        Ok(CopyReport { is_source_marked, ..copied })
    })
    .await
}

/// Fails if the target already has data or is in use. This changes nothing.
pub async fn check_target(settings: &PostgresSettings<'_>) -> Result<(), SqlFailure> {
    with_connection(settings, async |sql, _| {
        if has_store(&sql).await? {
            require_empty(&sql).await?;
            require_unused(&sql, "target").await?;
        }
        Ok(())
    })
    .await
}

pub async fn with_target(
    settings: &PostgresSettings<'_>,
    run: impl AsyncFnOnce(StoreConnections<'_>) -> Result<CopyReport, SqlFailure>,
) -> Result<CopyReport, SqlFailure> {
    let for_each_table = |statement: &str| {
        TABLES
            .iter()
            .map(|table| statement.replace("{}", table.name))
            .collect::<String>()
    };

    with_connection(settings, async |sql, schema| {
        postgres::migrate(&sql, schema, settings.trusted_roles).await?;
        // Disable the triggers, because the source's rows already include their effects. This also
        // locks the tables, so two copies into the same target cannot run at once.
        sql.execute_batch(&format!(
            "BEGIN; {}",
            for_each_table("ALTER TABLE {} DISABLE TRIGGER USER;")
        ))
        .await?;

        require_empty(&sql).await?;
        // Disable sequential scans. The foreign key checks are planned while the tables are empty,
        // and would otherwise keep scanning entire tables as the tables grow.
        sql.execute_batch("SET LOCAL enable_seqscan = off").await?;
        let copied = run(StoreConnections {
            main: sql,
            analytics: sql,
        })
        .await?;

        sql.execute_batch(&format!(
            "{} COMMIT",
            for_each_table("ALTER TABLE {} ENABLE TRIGGER USER; ANALYZE {};")
        ))
        .await?;
        Ok(copied)
    })
    .await
}
