//! Copies a complete store into an empty one. Either side may be SQLite or PostgreSQL.
//!
//! The source's data is never changed. A source from an older release is migrated in a transaction
//! that is never committed, or in a temporary file. The target receives everything or nothing, so
//! an interrupted copy can simply be run again. Finally, the source is marked as copied, so that a
//! node which starts on it logs a warning.

mod embedded;
mod postgres;
mod rows;

use std::collections::BTreeSet;
use std::path::Path;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::money::ledger::Audit;

use crate::catalog::{FIGURES, TABLES};
use crate::damage::Damage;
use crate::postgres::Settings;
use crate::sql::{Dialect, Failure, Sql, values};
use crate::tables::money::ledger;
use crate::tables::streams;
use crate::verify::verify;

#[derive(Clone, Copy)]
pub enum Location<'a> {
    Folder(&'a Path),
    Postgres(Settings<'a>),
}

/// The progress of copying one table.
pub struct Progress {
    pub table: &'static str,
    pub rows: u64,
    pub total: u64,
}

pub struct Copied {
    pub rows: u64,
    /// The ledger's audit, which is the same in both stores.
    pub ledger: Audit,
    /// The damaged rows of the source, which the copy has too.
    pub damage: BTreeSet<Damage>,
    /// Whether the source was marked as copied. This is false if the source is read-only.
    pub is_source_marked: bool,
}

/// The connections to a store's main and analytics databases. On PostgreSQL, they are the same
/// connection.
#[derive(Clone, Copy)]
struct Connections<'a> {
    main: Sql<'a>,
    figures: Sql<'a>,
}

impl<'a> Connections<'a> {
    fn of(self, table: &str) -> Sql<'a> {
        if table == FIGURES {
            self.figures
        } else {
            self.main
        }
    }
}

fn refused(problem: impl Into<String>) -> Failure {
    StoreError::Unavailable(problem.into()).into()
}

/// Returns whether a store of any release has no users, agents or ledger entries. A node may
/// already have been started on it.
pub(crate) async fn is_empty(sql: &Sql<'_>) -> Result<bool, Failure> {
    let used = "SELECT 1 FROM users UNION ALL SELECT 1 FROM agents WHERE did <> 'nobody' UNION ALL SELECT 1 FROM ledger_entries LIMIT 1";
    Ok(!sql.exists(used, &[]).await?)
}

async fn require_empty(sql: &Sql<'_>) -> Result<(), Failure> {
    if is_empty(sql).await? {
        return Ok(());
    }
    Err(refused(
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
    from: Location<'_>,
    to: Location<'_>,
    progress: &dyn Fn(Progress),
) -> StoreResult<Copied> {
    let fill = async |target: Connections<'_>, source: Connections<'_>| {
        Box::pin(transfer(source, target, progress)).await
    };

    // Check the target before the source is locked, because both may be the same database.
    if let Location::Postgres(settings) = to {
        Box::pin(postgres::check_target(&settings)).await?;
    }

    let write = async |source: Connections<'_>| match to {
        Location::Folder(folder) => {
            Box::pin(embedded::write(folder, async |target| {
                fill(target, source).await
            }))
            .await
        }
        // The target is empty, so an empty source may be the same database. The target would then
        // wait forever for the source's locks.
        Location::Postgres(_)
            if matches!(from, Location::Postgres(_)) && is_empty(&source.main).await? =>
        {
            Err(refused(
                "the source is empty, so there is nothing to copy. Check the `--from` option",
            ))
        }
        Location::Postgres(settings) => {
            Box::pin(postgres::write(&settings, async |target| {
                fill(target, source).await
            }))
            .await
        }
    };

    Ok(match from {
        Location::Folder(folder) => Box::pin(embedded::read(folder, write)).await?,
        Location::Postgres(settings) => Box::pin(postgres::read(&settings, write)).await?,
    })
}

async fn transfer(
    source: Connections<'_>,
    target: Connections<'_>,
    progress: &dyn Fn(Progress),
) -> Result<Copied, Failure> {
    let mut damage = BTreeSet::new();
    Box::pin(verify(&source.main, &mut damage)).await?;

    // Delete the few rows that migrations and a node's first start have added to the target.
    for table in TABLES.iter().rev() {
        target
            .of(table.name)
            .batch(&format!("DELETE FROM {}", table.name))
            .await?;
    }

    let mut all_rows = 0;
    for table in TABLES.iter().map(|table| table.name) {
        let count = format!("SELECT count(*) FROM {table}");
        let total = source.of(table).count(&count, &[]).await?;
        let copied = rows::copy(&source.of(table), &target.of(table), table, &|rows| {
            progress(Progress { table, rows, total })
        })
        .await;
        copied.map_err(|failure| {
            refused(format!(
                "table {table}: {}",
                crate::sqlite::backup::problem(failure.into())
            ))
        })?;

        let stored = target.of(table).count(&count, &[]).await?;
        if stored != total {
            return Err(refused(format!(
                "table {table} has {total} rows in the source, but {stored} in the copy"
            )));
        }
        all_rows += total;
    }

    adapt(&target.main).await?;
    let ledger = ledger::audit(&source.main).await?;
    let has_same_totals =
        ledger::totals(&source.main).await? == ledger::totals(&target.main).await?;
    if ledger::audit(&target.main).await? != ledger || !has_same_totals {
        return Err(refused(
            "the copied ledger does not match the source ledger",
        ));
    }

    Ok(Copied {
        rows: all_rows,
        ledger,
        damage,
        is_source_marked: false,
    })
}

/// Adjusts the data that SQLite and PostgreSQL store differently.
async fn adapt(target: &Sql<'_>) -> Result<(), Failure> {
    target
        .batch("UPDATE streams SET newest_journal = NULL WHERE newest_journal IS NOT NULL")
        .await?;
    crate::migrations::filter_indexes::create(target).await?;
    let epoch = target
        .count("SELECT coalesce(max(epoch), 0) + 1 FROM streams", &[])
        .await?;
    if target.dialect() == Dialect::Sqlite {
        return streams::save_epoch(target, epoch).await;
    }

    target
        .execute("SELECT setval('stream_epochs', ?1)", &values![epoch])
        .await?;

    // A copy has lost no data, so the first node must not mistake it for a restored backup.
    target
        .batch("UPDATE meta SET value = '' WHERE key = 'origin'")
        .await?;

    // On PostgreSQL, a queued task has a row in `streams` from the moment it is created.
    let statements = "SELECT setval('message_seqs', greatest((SELECT max(seq) FROM messages), expired_upto, erased_upto, 1)) FROM messages_swept;
        WITH added AS (INSERT INTO streams (task, epoch, first_seq, last_seq) SELECT id, 0, 1, 0 FROM work WHERE message IS NULL
            ON CONFLICT (task) DO NOTHING RETURNING task)
        UPDATE tasks SET has_chunks = true WHERE id IN (SELECT task FROM added)";
    target.batch(statements).await
}
