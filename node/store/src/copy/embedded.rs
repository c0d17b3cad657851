//! Uses an embedded SQLite store as the source or the target of `muster store copy`.

use std::path::Path;
use std::time::Duration;

use muster_platform::private_files;
use rusqlite::Connection;
use rusqlite::backup::Backup;

use super::{CopyReport, StoreConnections, copy_error, require_empty};
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Dialect, Sql, SqlFailure};
use crate::sqlite::backup::{self, PartialFile, error_message, is_non_empty_file};
use crate::sqlite::folder::{self, ANALYTICS_FILE, COPIED_MARKER, STORE_FILE};
use crate::sqlite::inspect::open_read_only;
use crate::sqlite::journal::ChunkJournal;
use crate::sqlite::{configure, vacuum};
use crate::{StoreResult, migrations};

fn open(file: &Path) -> Result<SqliteConnection, SqlFailure> {
    let opened = open_read_only(file)
        .and_then(|connection| migrations::check(&connection).map(|()| connection));
    opened
        .map(SqliteConnection::new)
        .map_err(|error| copy_error(format!("{}: {}", file.display(), error_message(error))))
}

pub async fn with_source(
    folder: &Path,
    run: impl AsyncFnOnce(StoreConnections<'_>) -> Result<CopyReport, SqlFailure>,
) -> Result<CopyReport, SqlFailure> {
    if !is_non_empty_file(&folder.join(STORE_FILE)) {
        return Err(copy_error(format!(
            "there is no store in {}. Specify the folder that contains {STORE_FILE}",
            folder.display()
        )));
    }

    let _lock = folder::lock_for_reading(folder)?;
    let mut main = open(&folder.join(STORE_FILE))?;
    migrations::check_copyable(&Sql::Sqlite(&main)).await?;
    let up_to_date_query = format!(
        "SELECT 1 FROM pragma_user_version WHERE user_version = {} AND NOT EXISTS (SELECT 1 FROM chunk_journal)",
        migrations::newest_version(Dialect::Sqlite)
    );
    if !Sql::Sqlite(&main).exists(&up_to_date_query, &[]).await? {
        main = migrated_copy(&main).map_err(|error| {
            copy_error(format!(
                "cannot make a temporary copy of the source store: {}. Set `TMPDIR` to use a different folder",
                error_message(error)
            ))
        })?;
    }

    let analytics = if is_non_empty_file(&folder.join(ANALYTICS_FILE)) {
        temporary_copy(&open_read_only(&folder.join(ANALYTICS_FILE))?)?
    } else {
        SqliteConnection::new(Connection::open_in_memory().map_err(sql_error)?)
    };
    migrations::migrate_analytics(&analytics)?;

    let copied = run(StoreConnections {
        main: Sql::Sqlite(&main),
        analytics: Sql::Sqlite(&analytics),
    })
    .await?;
    Ok(CopyReport {
        is_source_marked: private_files::open(&folder.join(COPIED_MARKER)).is_ok(),
        ..copied
    })
}

/// Copies a database into an anonymous temporary file, which disappears when the process ends.
fn temporary_copy(source: &Connection) -> StoreResult<SqliteConnection> {
    let mut connection = Connection::open("").map_err(sql_error)?;
    configure(&connection)?;
    Backup::new(source, &mut connection)
        .and_then(|backup| backup.run_to_completion(i32::MAX, Duration::from_millis(10), None))
        .map_err(sql_error)?;
    Ok(SqliteConnection::new(connection))
}

/// Returns a migrated temporary copy of the store, in which all stream chunks have been moved from
/// the journal to their permanent tables.
fn migrated_copy(store: &SqliteConnection) -> StoreResult<SqliteConnection> {
    let database = temporary_copy(&store.lock())?;
    migrations::migrate_sqlite(&database)?;
    let mut journal = ChunkJournal::load(&database.lock(), usize::MAX)?;
    let tasks = journal.memtable().lock().tasks();
    for task in tasks {
        journal.flush_task(&database, task)?;
    }
    Ok(database)
}

pub async fn with_target(
    folder: &Path,
    run: impl AsyncFnOnce(StoreConnections<'_>) -> Result<CopyReport, SqlFailure>,
) -> Result<CopyReport, SqlFailure> {
    if is_non_empty_file(&folder.join(STORE_FILE)) {
        require_empty(&Sql::Sqlite(&open(&folder.join(STORE_FILE))?)).await?;
    }

    let _lock = folder::lock(folder)?;
    let main_file = PartialFile::for_destination(&folder.join(STORE_FILE))?;
    let analytics_file = PartialFile::for_destination(&folder.join(ANALYTICS_FILE))?;
    let main = create(&main_file, migrations::migrate_sqlite)?;
    let analytics = create(&analytics_file, migrations::migrate_analytics)?;
    let target = StoreConnections {
        main: Sql::Sqlite(&main),
        analytics: Sql::Sqlite(&analytics),
    };

    let recreate_sql = drop_triggers_and_indexes(&target.main).await?;
    let copied = run(target).await?;
    target
        .main
        .execute_batch(&format!("{recreate_sql} COMMIT"))
        .await?;
    target.analytics.execute_batch("COMMIT").await?;

    drop((main, analytics));
    backup::install(folder, main_file, analytics_file)?;
    Ok(copied)
}

fn create(
    file: &PartialFile,
    migrate: fn(&SqliteConnection) -> StoreResult<()>,
) -> StoreResult<SqliteConnection> {
    let connection = backup::open_scratch(&file.path)?;
    vacuum::configure(&connection)?;
    configure(&connection)?;
    let database = SqliteConnection::new(connection);
    migrate(&database)?;
    database.lock().execute_batch("BEGIN").map_err(sql_error)?;
    Ok(database)
}

/// Drops the triggers and indexes before a copy, and returns the SQL that creates them again. The
/// source's rows already include the effects of the triggers, and indexes are faster to build
/// afterwards.
async fn drop_triggers_and_indexes(sql: &Sql<'_>) -> Result<String, SqlFailure> {
    // Keep the ledger's indexes, because the copy audits the ledger.
    let list = "SELECT 'DROP ' || type || ' ' || name || ';', sql || ';' FROM sqlite_schema
        WHERE type = 'trigger' OR type = 'index' AND sql IS NOT NULL AND tbl_name NOT LIKE 'ledger%'";
    let derived: Vec<(String, String)> = sql
        .many(list, &[], |row| Ok((row.take()?, row.take()?)))
        .await?;
    let (drops, creates): (String, String) = derived.into_iter().unzip();
    sql.execute_batch(&drops).await?;
    Ok(creates)
}
