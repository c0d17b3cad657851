//! Read-only check of the embedded store, for `muster doctor`. It takes no lock, so a node may be running.

use std::path::Path;

use muster_actors::ports::store::{StoreError, StoreResult};
use rusqlite::{Connection, OpenFlags};

use super::configure;
use crate::migrations;
use crate::sql::sqlite::sql_error;

/// Checks that this program can open a database file and, with `read_pages`, that its pages are intact.
///
/// # Errors
/// It is unreadable, damaged, not a store, or newer than this program.
pub fn inspect(file: &Path, read_pages: bool) -> StoreResult<()> {
    let file = file.canonicalize().map_err(|error| StoreError::Unavailable(error.to_string()))?;
    let name = file.to_string_lossy();
    // Without these options even a read-only connection creates or rewrites the sidecar files.
    let option = if Path::new(&format!("{name}-shm")).exists() { "readonly_shm" } else { "immutable" };
    let escaped = name.replace('%', "%25").replace('?', "%3f").replace('#', "%23");
    let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_URI;
    let connection =
        Connection::open_with_flags(format!("file:{escaped}?{option}=1"), flags).map_err(sql_error)?;
    configure(&connection)?;
    migrations::check(&connection)?;
    if !read_pages {
        return Ok(());
    }
    let found: String =
        connection.query_row("PRAGMA quick_check(1)", [], |row| row.get(0)).map_err(sql_error)?;
    if found == "ok" { Ok(()) } else { Err(StoreError::Unavailable(format!("it is damaged: {found}"))) }
}
