//! Copies a complete store into an empty one. Either side may be SQLite or PostgreSQL.
//!
//! The source keeps its data and its schema. A source from an older release needs a migration
//! before it can be read. That migration is thrown away: it runs in a temporary file, or in a
//! transaction that is never committed.
//!
//! The target receives everything or nothing, so an interrupted copy can be run again. At the end,
//! the source is marked as copied. A node that starts on a marked store logs a warning.

mod embedded;
mod postgres;
mod rows;

use std::collections::BTreeSet;
use std::path::Path;

use muster_protocol::money::ledger::LedgerAudit;

use crate::catalog::{ANALYTICS_TABLE, TABLES};
use crate::damage::Damage;
use crate::postgres::PostgresSettings;
use crate::sql::{Dialect, Sql, SqlFailure, values};
use crate::tables::money::ledger;
use crate::tables::streams;
use crate::verify::verify;
use crate::{StoreError, StoreResult};

#[derive(Clone, Copy)]
pub enum StoreLocation<'a> {
    Folder(&'a Path),
    Postgres(PostgresSettings<'a>),
}

/// The progress of copying one table.
pub struct CopyProgress {
    pub table: &'static str,
    pub rows: u64,
    pub total: u64,
}

pub struct CopyReport {
    pub rows: u64,
    /// The ledger's audit, which is the same in both stores.
    pub ledger: LedgerAudit,
    /// The damaged rows that were found in the source. The copy contains the same damage.
    pub damage: BTreeSet<Damage>,
    /// Whether the source was marked as copied. This is false if the source is read-only.
    pub is_source_marked: bool,
}

/// The connections to a store's main and analytics databases. On PostgreSQL, they are the same
/// connection.
#[derive(Clone, Copy)]
struct StoreConnections<'a> {
    main: Sql<'a>,
    analytics: Sql<'a>,
}

impl<'a> StoreConnections<'a> {
    fn for_table(self, table: &str) -> Sql<'a> {
        if table == ANALYTICS_TABLE {
            self.analytics
        } else {
            self.main
        }
    }
}

fn copy_error(problem: impl Into<String>) -> SqlFailure {
    StoreError::Unavailable(problem.into()).into()
}

/// Returns whether the store has no users, agents or ledger entries. Merely starting a node adds
/// none of these, so the store still counts as empty afterwards. This check works on the schema of
/// any release.
pub(crate) async fn is_empty(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let used = "SELECT 1 FROM users UNION ALL SELECT 1 FROM agents WHERE did <> 'nobody' UNION ALL SELECT 1 FROM ledger_entries LIMIT 1";
    Ok(!sql.exists(used, &[]).await?)
}

async fn require_empty(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    if is_empty(sql).await? {
        return Ok(());
    }
    Err(copy_error(
        "the target is not empty: it contains users, agents or money. Copy the store to a new folder or \
         an empty database",
    ))
}

/// Copies the store at `from` to `to`.
///
/// # Errors
/// Fails if the source is not a store, if the target is not empty, if a node is using either, or if
/// the copy differs from the source.
pub async fn copy(
    from: StoreLocation<'_>,
    to: StoreLocation<'_>,
    progress: &dyn Fn(CopyProgress),
) -> StoreResult<CopyReport> {
    let fill = async |target: StoreConnections<'_>, source: StoreConnections<'_>| {
        Box::pin(transfer(source, target, progress)).await
    };

    // Check the target before the source is locked, because both may be the same database.
    if let StoreLocation::Postgres(settings) = to {
        Box::pin(postgres::check_target(&settings)).await?;
    }

    let write = async |source: StoreConnections<'_>| match to {
        StoreLocation::Folder(folder) => {
            Box::pin(embedded::with_target(folder, async |target| {
                fill(target, source).await
            }))
            .await
        }
        // Refuse to copy an empty PostgreSQL store to PostgreSQL. The target is empty too, so the
        // two may be the same database. The target's connection would then wait forever for the
        // source's locks.
        StoreLocation::Postgres(_)
            if matches!(from, StoreLocation::Postgres(_)) && is_empty(&source.main).await? =>
        {
            Err(copy_error(
                "the source is empty, so there is nothing to copy. Check the `--from` option",
            ))
        }
        StoreLocation::Postgres(settings) => {
            Box::pin(postgres::with_target(&settings, async |target| {
                fill(target, source).await
            }))
            .await
        }
    };

    Ok(match from {
        StoreLocation::Folder(folder) => Box::pin(embedded::with_source(folder, write)).await?,
        StoreLocation::Postgres(settings) => {
            Box::pin(postgres::with_source(&settings, write)).await?
        }
    })
}

async fn transfer(
    source: StoreConnections<'_>,
    target: StoreConnections<'_>,
    progress: &dyn Fn(CopyProgress),
) -> Result<CopyReport, SqlFailure> {
    let mut damage = BTreeSet::new();
    Box::pin(verify(&source.main, &mut damage)).await?;

    // Delete the few rows that migrations and a node's first start have added to the target.
    for table in TABLES.iter().rev() {
        target
            .for_table(table.name)
            .execute_batch(&format!("DELETE FROM {}", table.name))
            .await?;
    }

    let mut all_rows = 0;
    for table in TABLES.iter().map(|table| table.name) {
        let count = format!("SELECT count(*) FROM {table}");
        let total = source.for_table(table).count(&count, &[]).await?;
        let copied = rows::copy(
            &source.for_table(table),
            &target.for_table(table),
            table,
            &|rows| progress(CopyProgress { table, rows, total }),
        )
        .await;
        copied.map_err(|failure| {
            copy_error(format!(
                "table {table}: {}",
                crate::sqlite::backup::error_message(failure.into())
            ))
        })?;

        let stored = target.for_table(table).count(&count, &[]).await?;
        if stored != total {
            return Err(copy_error(format!(
                "table {table} has {total} rows in the source, but {stored} in the copy"
            )));
        }
        all_rows += total;
    }

    adapt_to_dialect(&target.main).await?;
    let ledger = ledger::audit(&source.main).await?;
    let has_same_totals =
        ledger::totals(&source.main).await? == ledger::totals(&target.main).await?;
    if ledger::audit(&target.main).await? != ledger || !has_same_totals {
        return Err(copy_error(
            "the copied ledger does not match the source ledger",
        ));
    }

    Ok(CopyReport {
        rows: all_rows,
        ledger,
        damage,
        is_source_marked: false,
    })
}

/// Adjusts the data that SQLite and PostgreSQL store differently.
async fn adapt_to_dialect(target: &Sql<'_>) -> Result<(), SqlFailure> {
    // Journals (PostgreSQL's temporary storage for new chunks) are not copied, so clear the
    // references to them.
    target
        .execute_batch("UPDATE streams SET newest_journal = NULL WHERE newest_journal IS NOT NULL")
        .await?;
    crate::migrations::filter_indexes::create(target).await?;
    // Each stream has an epoch, a number that increases whenever a node takes ownership of the
    // stream. Advance the target's epoch counter past the highest copied epoch, so that epochs keep
    // increasing after the copy.
    let epoch = target
        .count("SELECT coalesce(max(epoch), 0) + 1 FROM streams", &[])
        .await?;
    if target.dialect() == Dialect::Sqlite {
        return streams::save_epoch(target, epoch).await;
    }

    target
        .execute("SELECT setval('stream_epochs', ?1)", &values![epoch])
        .await?;

    // Clear the recorded identity of the database. Otherwise, the first node on the copy would see
    // that the identity has changed, and wrongly conclude that the store was restored from a
    // backup.
    target
        .execute_batch("UPDATE meta SET value = '' WHERE key = 'origin'")
        .await?;

    // Advance the counter that numbers the messages. Also add a row to `streams` for each open
    // task that has none, because on PostgreSQL a task has such a row from the moment it is created.
    let statements = "SELECT setval('message_seqs', greatest((SELECT max(seq) FROM messages), expired_upto, erased_upto, 1)) FROM messages_swept;
        WITH added AS (INSERT INTO streams (task, epoch, first_seq, last_seq) SELECT id, 0, 1, 0 FROM work WHERE message IS NULL
            ON CONFLICT (task) DO NOTHING RETURNING task)
        UPDATE tasks SET has_chunks = true WHERE id IN (SELECT task FROM added)";
    target.execute_batch(statements).await
}
