//! `muster backup`, `muster restore`, `muster store mark-restored` and `muster store mark-moved`.
//!
//! A row is *damaged* if its stored data can no longer be decoded.

use std::fs::File;
use std::path::Path;

use muster_platform::error::RunError;
use muster_store::Store;
use muster_store::sqlite::folder::{ANALYTICS_FILE, STORE_FILE};
use muster_store::sqlite::{backup, inspect};

use super::operator_token;
use super::store::{DAMAGE_ADVICE, describe_damage};
use crate::config::{self, Config};

/// The file name that selects standard output.
const STANDARD_OUTPUT: &str = "-";

const AFTER_RESTORE_CHECKLIST: &str = "All changes made after the backup are undone. Before you let clients reconnect:
  - revoke the keys and tokens that were revoked after the backup;
  - suspend the users and agents that were suspended after the backup;
  - erase again the users, agents, end users, conversations and tasks that were erased after the backup;
  - delete or pause the schedules that were deleted or paused after the backup;
  - repeat credits, debits and transfers that were made after the backup.
The open tasks are held. List them with `muster tasks --status held`, and then release or cancel them.
Hosted agents' timers, messages and webhook events from after the backup may be repeated.";

/// Copies the configured store into a file. Returns the message to print.
///
/// One damaged task must not prevent a backup of all the other tasks. So if the store has damaged
/// rows, the function still writes the backup, and only then returns an error.
pub fn back_up(config: &Config, file: &Path, overwrite: bool) -> Result<String, RunError> {
    let folder = embedded_data_dir(config)?;
    if file == Path::new(STANDARD_OUTPUT) {
        let (mut copy, damage) = back_up_to_temporary_file(folder)?;
        std::io::copy(&mut copy, &mut std::io::stdout())?;
        return require_intact(damage).map(|()| String::new());
    }

    backup::back_up(folder, file, overwrite).map_err(backup::error_message)?;
    require_intact(describe_damage_in(file)?)?;
    let bytes = file.metadata()?.len();
    Ok(format!(
        "{}: {bytes} bytes, checked. The backup contains all of the store's secrets, so keep it private.",
        file.display()
    ))
}

fn describe_damage_in(file: &Path) -> Result<Option<String>, RunError> {
    let damage = inspect::find_damage(file, true).map_err(backup::error_message)?;
    Ok(describe_damage(&damage))
}

fn require_intact(damage: Option<String>) -> Result<(), RunError> {
    match damage {
        Some(damage) => Err(format!(
            "the backup was written, but the store has {damage}. {DAMAGE_ADVICE}"
        )
        .into()),
        None => Ok(()),
    }
}

/// Writes a backup to the temporary folder, so that it needs no space on the store's disk. Returns
/// the open file, and a description of any damaged rows.
///
/// The file is deleted before this function returns, and only the open handle remains. Nothing is
/// therefore left on disk if the command is killed while it sends the backup.
fn back_up_to_temporary_file(folder: &Path) -> Result<(File, Option<String>), RunError> {
    let mut scratch = tempfile::Builder::new();
    scratch.prefix("muster-backup-");

    // Fall back to the store's folder, which may be the only writable folder in a container.
    let scratch = scratch.tempdir().or_else(|_| scratch.tempdir_in(folder))?;
    let copy = scratch.path().join("backup.db");
    backup::back_up(folder, &copy, true).map_err(|error| {
        format!(
            "{} (the temporary copy is written to {}; set TMPDIR to use another folder)",
            backup::error_message(error),
            scratch.path().display()
        )
    })?;
    Ok((File::open(&copy)?, describe_damage_in(&copy)?))
}

/// Restores a backup into the configured folder. Returns the message to print.
///
/// # Errors
/// Fails if the file is not a backup, if the store is in use, or if a store exists and `overwrite`
/// is false.
pub fn restore(config: &Config, file: &Path, overwrite: bool) -> Result<String, RunError> {
    let folder = embedded_data_dir(config)?;
    backup::restore(
        folder,
        file,
        overwrite,
        muster_platform::system_clock::uncorrected_time(),
    )
    .map_err(backup::error_message)?;

    let mut message = format!(
        "Restored {} into {}. Start the node.\n{AFTER_RESTORE_CHECKLIST}",
        file.display(),
        folder.display()
    );
    if let Some(damage) = describe_damage_in(&folder.join(STORE_FILE))? {
        message = format!("{message}\nThe store has {damage}. {DAMAGE_ADVICE}");
    }

    if folder.join(ANALYTICS_FILE).metadata()?.len() == 0 {
        message = format!("{message}\nThe backup contains no analytics, so they start from zero.");
    }

    let has_configured_token =
        config::operator_token().is_some_and(|token| !token.trim().is_empty());
    if has_configured_token || operator_token::is_saved(folder) {
        return Ok(message);
    }

    // Warn that the operator needs the old token. The backup contains only a hash of that token,
    // and a node does not generate a new token for an existing store.
    Ok(format!(
        "{message}\nThe restored store uses the same operator token as the original store, but the backup \
         does not contain that token. Keep the file `operator-token` from the original data folder, or \
         start the node with a new token in MUSTER_ADMIN_TOKEN."
    ))
}

/// Records in the store that its data was restored, for example from a disk snapshot. The next node
/// that starts then treats the store like one that was restored from a backup.
pub(crate) async fn mark_restored(config: &Config) -> Result<(), RunError> {
    let store = &config.store;
    let limits = &config.limits;
    let sql_store = match store.postgres() {
        Some(settings) => Box::pin(Store::postgres_with(&settings, limits)).await,
        None if store.data_dir.join(STORE_FILE).exists() => {
            Store::embedded_with(&store.data_dir, limits, store.allow_readable_files)
        }
        None => {
            let folder = store.data_dir.display();
            return Err(format!(
                "there is no store in {folder}. Set `store.data_dir` to the node's data folder, or set \
                 `store.url` to its PostgreSQL database"
            )
            .into());
        }
    };

    let sql_store = sql_store.map_err(backup::error_message)?;
    let result = sql_store
        .mark_restored(muster_platform::system_clock::uncorrected_time())
        .await;
    sql_store.close().await;
    result.map_err(backup::error_message)?;
    crate::cli::print(&format!(
        "The store is marked as restored. Start the nodes.\n{AFTER_RESTORE_CHECKLIST}"
    ));
    Ok(())
}

/// Records in a PostgreSQL store that it was moved with all its data, and advances its sequences.
pub(crate) async fn mark_moved(config: &Config) -> Result<(), RunError> {
    let settings = config.store.postgres().ok_or(
        "store.url is not set. Set MUSTER_STORE_URL to the database's new URL. The folder of an embedded \
         store can be moved without this command.",
    )?;
    let sql_store = Box::pin(Store::postgres_with(&settings, &config.limits))
        .await
        .map_err(backup::error_message)?;

    let result = sql_store.mark_moved().await;
    sql_store.close().await;
    let may_lack_writes = result.map_err(backup::error_message)?;

    crate::cli::print(if may_lack_writes {
        "The store is marked as moved, but it may lack the last writes, because it does not show that every node has shut \
         down. That is expected if you killed a node before you copied the database, or if the nodes ran an older \
         release. Otherwise, copy the database again, or run `muster store mark-restored`, before you start the \
         nodes."
    } else {
        "The store is marked as moved. Start the nodes."
    });
    Ok(())
}

fn embedded_data_dir(config: &Config) -> Result<&Path, RunError> {
    if config.store.is_embedded() {
        return Ok(&config.store.data_dir);
    }
    Err("this command supports only the embedded store, but `store.url` is set. For PostgreSQL, use \
         pg_dump and pg_restore, or base backups with WAL archiving."
        .into())
}
