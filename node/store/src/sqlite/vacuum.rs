//! Releases the space of deleted rows to the file system, and ensures that no copy of those rows
//! remains in the files.

use std::path::Path;
use std::time::Duration;

use muster_actors::ports::store::StoreResult;
use rusqlite::Connection;

use super::BUSY_TIMEOUT;
use crate::sql::sqlite::sql_error;
use crate::sql::{Sql, SqlFailure};

/// `auto_vacuum = INCREMENTAL`, as SQLite reports it.
const INCREMENTAL: i64 = 2;
/// Some free pages are kept for new rows: the file's page count divided by `FREE_PAGES_DIVISOR`,
/// but at least this many (256 KiB).
const FREE_PAGES_MIN: u64 = 64;
const FREE_PAGES_DIVISOR: u64 = 16;
/// How long to wait for readers before giving up on truncating the write-ahead log. All writes are
/// blocked meanwhile.
const READERS_TIMEOUT: Duration = Duration::from_millis(50);

/// Enables incremental vacuuming and secure deletion. This must run before anything is written to a
/// new database.
pub fn configure(connection: &Connection) -> StoreResult<()> {
    connection
        .pragma_update(None, "auto_vacuum", "INCREMENTAL")
        .map_err(sql_error)?;
    connection
        .pragma_update(None, "secure_delete", true)
        .map_err(sql_error)
}

/// Enables incremental vacuuming on a database from an older release, which requires rewriting the
/// file. If the rewrite fails, the store still works but cannot shrink.
pub fn enable_incremental(connection: &Connection, folder: &Path) -> StoreResult<()> {
    let vacuum_mode: i64 = connection
        .pragma_query_value(None, "auto_vacuum", |row| row.get(0))
        .map_err(sql_error)?;
    if vacuum_mode == INCREMENTAL {
        return Ok(());
    }

    tracing::info!("rewriting the store once, so that it can release unused disk space");
    // Put the temporary file into the store's folder, because a container may have no other
    // writable folder.
    let converted = connection
        .pragma_update(None, "temp_store_directory", folder.to_string_lossy())
        .and_then(|()| connection.execute_batch("VACUUM"));
    if let Err(error) = converted {
        tracing::warn!(%error, "the store cannot release unused disk space yet, because SQLite's `VACUUM` failed. Check that \
            the disk has free space. The node will try again at its next start");
    }

    connection
        .pragma_update(None, "temp_store_directory", "")
        .map_err(sql_error)?;
    truncate_log(connection).map(drop)
}

pub async fn has_excess_free_pages(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    let query = format!(
        "SELECT 1 FROM pragma_freelist_count, pragma_page_count, pragma_auto_vacuum
         WHERE auto_vacuum = {INCREMENTAL} AND freelist_count > max({FREE_PAGES_MIN}, page_count / {FREE_PAGES_DIVISOR})"
    );
    sql.exists(&query, &[]).await
}

/// Shrinks the file by moving a few pages from its end into free pages.
pub async fn shrink_step(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    // The pragma frees one page for each row of its result that is read.
    sql.many("PRAGMA incremental_vacuum(64)", &[], |_| Ok(()))
        .await
        .map(drop)
}

/// Empties the write-ahead log into the database. Returns `false` if a long-running read, such as a
/// backup, still needs the log.
pub fn truncate_log(connection: &Connection) -> StoreResult<bool> {
    connection
        .busy_timeout(READERS_TIMEOUT)
        .map_err(sql_error)?;
    let is_busy = connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| {
        row.get::<_, bool>(0)
    });
    connection.busy_timeout(BUSY_TIMEOUT).map_err(sql_error)?;
    Ok(!is_busy.map_err(sql_error)?)
}
