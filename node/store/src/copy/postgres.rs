//! A PostgreSQL database as the source or the target of a copy. Each side is one transaction.

use super::{Connections, Copied, refused, require_empty};
use crate::catalog::TABLES;
use crate::logs::journals;
use crate::migrations;
use crate::postgres::direct::connected;
use crate::postgres::{self, Settings};
use crate::sql::{Failure, Sql};

/// Whether the database has a store. It has none if its first migrations were cut short.
async fn has_store(sql: &Sql<'_>) -> Result<bool, Failure> {
    sql.exists("SELECT 1 WHERE to_regclass('muster_schema') IS NOT NULL AND to_regclass('ledger_entries') IS NOT NULL", &[]).await
}

async fn require_unused(sql: &Sql<'_>, side: &str) -> Result<(), Failure> {
    // A node writes twice a minute at least. Its connection alone might be for another schema, and
    // may have any name.
    let used = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL
        AND application_name NOT IN ('muster store copy', 'psql', 'pg_dump') AND pid <> pg_backend_pid()
        AND EXISTS (SELECT 1 FROM writes WHERE at > now() - interval '1 minute')";
    if sql.exists(used, &[]).await? {
        Err(refused(format!(
            "the {side} is in use by a node: stop all its nodes first. If the nodes have just stopped, \
             wait a minute"
        )))
    } else {
        Ok(())
    }
}

pub async fn read(
    settings: &Settings<'_>,
    run: impl AsyncFnOnce(Connections<'_>) -> Result<Copied, Failure>,
) -> Result<Copied, Failure> {
    connected(settings, async |sql, _| {
        if !has_store(&sql).await? {
            return Err(refused(
                "there is no store in the source database. If Muster's tables are in a separate schema, \
                 set `store.schema`",
            ));
        }

        require_unused(&sql, "source").await?;
        sql.batch("BEGIN ISOLATION LEVEL REPEATABLE READ").await?;
        migrations::migrate_uncommitted(&sql).await?;

        // Like the migrations, these compactions are never committed.
        for journal in sql
            .many("SELECT DISTINCT journal FROM streams WHERE journal IS NOT NULL", &[], |row| row.take())
            .await?
        {
            while Box::pin(journals::detach_some(&sql, journal)).await? {}
        }

        let copied = run(Connections { main: sql, figures: sql }).await?;
        let is_source_marked =
            sql.batch("ROLLBACK").await.is_ok() && sql.batch(postgres::MARK_COPIED).await.is_ok();
        Ok(Copied { is_source_marked, ..copied })
    })
    .await
}

/// Changes nothing.
pub async fn check_target(settings: &Settings<'_>) -> Result<(), Failure> {
    connected(settings, async |sql, _| {
        if has_store(&sql).await? {
            require_empty(&sql).await?;
            require_unused(&sql, "target").await?;
        }
        Ok(())
    })
    .await
}

pub async fn write(
    settings: &Settings<'_>,
    run: impl AsyncFnOnce(Connections<'_>) -> Result<Copied, Failure>,
) -> Result<Copied, Failure> {
    let for_each = |statement: &str| {
        TABLES
            .iter()
            .map(|table| statement.replace("{}", table.name))
            .collect::<String>()
    };

    connected(settings, async |sql, schema| {
        postgres::migrate(&sql, schema, settings.trusted_roles).await?;
        // What the triggers would do is in the source's rows. This also waits for any other copy.
        sql.batch(&format!(
            "BEGIN; {}",
            for_each("ALTER TABLE {} DISABLE TRIGGER USER;")
        ))
        .await?;

        require_empty(&sql).await?;
        // Foreign keys are checked by plans that were made for empty tables.
        sql.batch("SET LOCAL enable_seqscan = off").await?;
        let copied = run(Connections {
            main: sql,
            figures: sql,
        })
        .await?;

        sql.batch(&format!(
            "{} COMMIT",
            for_each("ALTER TABLE {} ENABLE TRIGGER USER; ANALYZE {};")
        ))
        .await?;
        Ok(copied)
    })
    .await
}
