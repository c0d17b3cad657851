//! Releases the space of deleted rows to the file system, and ensures that no copy of those rows
//! remains in the files.

use std::time::Duration;

use rusqlite::Connection;

use super::BUSY_TIMEOUT;
use crate::StoreResult;
use crate::sql::sqlite::sql_error;
use crate::sql::{Sql, SqlFailure};

/// `auto_vacuum = INCREMENTAL`, as SQLite reports it.
pub const INCREMENTAL: i64 = 2;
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
