//! Migrates the files of an embedded store.
//!
//! No release can undo a migration that stops older nodes, so the store first copies itself. The
//! copy is an ordinary backup. It is deleted after a week, because an erasure does not reach it.

use std::path::Path;
use std::time::Duration;

use rusqlite::Connection;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};

use super::backup::{back_up, error_message};
use super::vacuum::{INCREMENTAL, truncate_log};
use crate::migrations::{migrate_sqlite, will_stop_older_nodes};
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{Sql, ready};
use crate::{StoreError, StoreResult};

const COPY_FILE: &str = "muster.db.before-upgrade";
const COPY_LIFETIME: Duration = Duration::from_hours(7 * 24);

/// Whether the store copies itself before a migration that stops older nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum SafetyCopy {
    Make,
    /// The operator has a backup elsewhere.
    Skip,
}

/// Brings the main database of the store in a locked folder up to date.
pub fn migrate(
    database: &mut SqliteConnection,
    folder: &Path,
    safety_copy: SafetyCopy,
) -> StoreResult<()> {
    // This is false once the migration has begun, so that the copy is never replaced by a
    // half-migrated one after a crash.
    let needs_copy = ready(will_stop_older_nodes(&Sql::Sqlite(database)))?;
    if needs_copy && safety_copy == SafetyCopy::Make {
        make_copy(folder)?;
    }
    without_table_checks(database, migrate_sqlite)?;
    enable_incremental_vacuum(&database.lock(), folder)
}

fn make_copy(folder: &Path) -> StoreResult<()> {
    let file = folder.join(COPY_FILE);
    tracing::info!(
        file = %file.display(),
        "copying the store before it is migrated. The node deletes the copy after a week"
    );
    back_up(folder, &file, true).map_err(|error| {
        StoreError::Unavailable(format!(
            "the store was not migrated, because it could not be copied first: {}. If the disk is full, \
             free more space than the store uses, and start again. Or copy the store's folder to another \
             disk, and then run `muster migrate --no-copy`",
            error_message(error)
        ))
    })
}

/// Deletes the copy from before the last upgrade if it is a week old.
pub fn delete_expired_copy(folder: &Path) -> StoreResult<()> {
    let file = folder.join(COPY_FILE);
    let written_at = file.metadata().and_then(|metadata| metadata.modified());
    let age = written_at.ok().and_then(|time| time.elapsed().ok());
    if age.is_none_or(|age| age < COPY_LIFETIME) {
        return Ok(());
    }

    tracing::info!(file = %file.display(), "deleting the copy from before the last upgrade");
    std::fs::remove_file(&file).map_err(|error| {
        StoreError::Unavailable(format!("cannot delete {}: {error}", file.display()))
    })
}

/// Runs an embedded database's migrations with [`skip_table_checks`], so that the node starts
/// quickly.
pub fn without_table_checks(
    database: &mut SqliteConnection,
    apply: fn(&SqliteConnection) -> StoreResult<()>,
) -> StoreResult<()> {
    database
        .get_mut()
        .authorizer(Some(skip_table_checks))
        .map_err(sql_error)?;
    let migrated = apply(database);
    database
        .get_mut()
        .authorizer(None::<fn(AuthContext<'_>) -> Authorization>)
        .map_err(sql_error)?;
    migrated
}

/// After adding a column with a constraint, SQLite checks all its rows, which takes over a second
/// for each million rows. The columns that migrations add are valid for every existing row, so this
/// authorizer skips the check.
fn skip_table_checks(context: AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Pragma {
            pragma_name: "quick_check",
            ..
        } => Authorization::Ignore,
        _ => Authorization::Allow,
    }
}

/// Enables incremental vacuuming on a database that was created without it. This rewrites the
/// file, so it cannot run in a transaction like the other migrations. If the rewrite fails, the store still works but cannot shrink.
fn enable_incremental_vacuum(connection: &Connection, folder: &Path) -> StoreResult<()> {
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
