//! Read-only check of the embedded store, for `muster doctor`. It takes no lock, so a node may be
//! running.

use std::collections::BTreeSet;
use std::path::Path;

use rusqlite::{Connection, OpenFlags};

use super::folder::STORE_FILE;
use super::{configure, journal};
use crate::damage::Damage;
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Dialect, Sql, ready};
use crate::verify::verify;
use crate::{StoreError, StoreResult, migrations};

/// Checks that this program can open a database file and, with `read_pages`, that its pages are
/// intact.
///
/// # Errors
/// Fails if the file is unreadable, damaged, not a store, or newer than this program.
pub fn inspect(file: &Path, read_pages: bool) -> StoreResult<()> {
    let connection = open_read_only(file)?;
    migrations::check(&connection)?;
    if !read_pages {
        return Ok(());
    }

    let result: String = connection
        .query_row("PRAGMA quick_check(1)", [], |row| row.get(0))
        .map_err(sql_error)?;
    if result == "ok" {
        Ok(())
    } else {
        Err(StoreError::Unavailable(format!(
            "the database is damaged: {result}"
        )))
    }
}

/// Checks the store in a folder for a node that does not migrate it.
///
/// # Errors
/// Fails if the store is missing, unreadable or older than this program.
pub fn require_migrated(folder: &Path) -> StoreResult<()> {
    let file = folder.join(STORE_FILE);
    if !file.exists() {
        return Err(StoreError::Unavailable(format!(
            "there is no store in {}, and `store.migrate` is off. Run `muster migrate`",
            folder.display()
        )));
    }

    let version: usize = open_read_only(&file)?
        .pragma_query_value(None, "user_version", |row| row.get(0))
        .map_err(sql_error)?;
    if version < migrations::newest_version(Dialect::Sqlite) {
        return Err(migrations::outdated_error(Dialect::Sqlite, version));
    }
    Ok(())
}

/// Returns the damaged rows of a store or a backup. Unless `read_all` is set, this checks only the
/// chunk journal, the table that temporarily holds the newest output of tasks.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn find_damage(file: &Path, read_all: bool) -> StoreResult<BTreeSet<Damage>> {
    let connection = open_read_only(file)?;
    connection.execute_batch("BEGIN").map_err(sql_error)?;
    let mut found = BTreeSet::from_iter(journal::replay(&connection)?.damage);
    if read_all {
        ready(verify(
            &Sql::Sqlite(&SqliteConnection::new(connection)),
            &mut found,
        ))?;
    }
    Ok(found)
}

/// Opens a database for reading, without modifying any of its files.
pub(crate) fn open_read_only(file: &Path) -> StoreResult<Connection> {
    let file = file
        .canonicalize()
        .map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let name = file.to_string_lossy();

    // Choose options that stop SQLite from changing its sidecar files (`-wal` and `-shm`). By
    // default, even a read-only connection creates or rewrites them.
    let has_sidecar = |suffix| {
        Path::new(&format!("{name}{suffix}"))
            .metadata()
            .is_ok_and(|file| file.len() > 0)
    };
    let option = match (has_sidecar("-shm"), has_sidecar("-wal")) {
        (true, _) => "readonly_shm=1",
        // The write-ahead log was copied without its index, so SQLite must be allowed to create the
        // index.
        (false, true) => "mode=ro",
        (false, false) => "immutable=1",
    };

    let escaped = name
        .replace('%', "%25")
        .replace('?', "%3f")
        .replace('#', "%23");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection = Connection::open_with_flags(format!("file:{escaped}?{option}"), flags)
        .map_err(sql_error)?;
    configure(&connection)?;
    Ok(connection)
}
