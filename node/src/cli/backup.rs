//! `muster backup`, `muster restore` and `muster store mark-restored`.

use std::fs::File;
use std::path::Path;

use muster_actors::ports::store::Store;
use muster_actors::ports::store::restores::RestoreStore;
use muster_platform::error::RunError;
use muster_store::SqlStore;
use muster_store::sqlite::folder::STORE;
use muster_store::sqlite::{backup, inspect};

use super::operator_token;
use super::store::{DAMAGE_ADVICE, describe};
use crate::config::{self, Config};

/// What stands for standard output.
const STANDARD_OUTPUT: &str = "-";

const TO_REPEAT: &str =
    "All that happened after the backup is undone. Before clients return, repeat what they must not get back:
  - revoke the keys and tokens, and suspend the users and agents, that were revoked or suspended since;
  - erase again the users, agents, end users, conversations and tasks that were erased since;
  - cancel the open tasks that have ended since, or workers will do them again;
  - repeat credits, debits and transfers.";

/// Copies the configured store into a file. Returns the message to print.
///
/// Damaged rows make it fail only after the copy is written, since one damaged task must not leave the others without a backup.
pub fn back_up(config: &Config, file: &Path, overwrite: bool) -> Result<String, RunError> {
    let folder = folder(config)?;
    if file == Path::new(STANDARD_OUTPUT) {
        let (mut copy, damage) = scratch_copy(folder)?;
        std::io::copy(&mut copy, &mut std::io::stdout())?;
        return require_intact(damage).map(|()| String::new());
    }
    backup::back_up(folder, file, overwrite).map_err(backup::problem)?;
    require_intact(damage_in(file)?)?;
    let bytes = file.metadata()?.len();
    Ok(format!("{}: {bytes} bytes, checked. It holds every secret that the store holds.", file.display()))
}

fn damage_in(file: &Path) -> Result<Option<String>, RunError> {
    Ok(describe(&inspect::damage(file, true).map_err(backup::problem)?))
}

fn require_intact(damage: Option<String>) -> Result<(), RunError> {
    match damage {
        Some(damage) => {
            Err(format!("the backup is written, but the store has {damage}. {DAMAGE_ADVICE}").into())
        }
        None => Ok(()),
    }
}

/// Makes a backup in the temporary folder, so that it needs no room beside the store. The file is open and has no name
/// any more, so nothing is left behind if the reader never finishes. Also returns its damage.
fn scratch_copy(folder: &Path) -> Result<(File, Option<String>), RunError> {
    let mut scratch = tempfile::Builder::new();
    scratch.prefix("muster-backup-");
    // A container may have no writable folder but the store's.
    let scratch = scratch.tempdir().or_else(|_| scratch.tempdir_in(folder))?;
    let copy = scratch.path().join("backup.db");
    backup::back_up(folder, &copy, true).map_err(|error| {
        format!(
            "{} (the copy is made in {}; TMPDIR names another folder)",
            backup::problem(error),
            scratch.path().display()
        )
    })?;
    Ok((File::open(&copy)?, damage_in(&copy)?))
}

/// Restores a backup into the configured folder. Returns the message to print.
///
/// # Errors
/// The file is not a backup, or a store already exists or is in use.
pub fn restore(config: &Config, file: &Path, overwrite: bool) -> Result<String, RunError> {
    let folder = folder(config)?;
    backup::restore(folder, file, overwrite, muster_platform::system_clock::own_time())
        .map_err(backup::problem)?;
    let mut done =
        format!("{} is the store in {}. Start the node.\n{TO_REPEAT}", file.display(), folder.display());
    if let Some(damage) = damage_in(&folder.join(STORE))? {
        done = format!("{done}\nThe store has {damage}. {DAMAGE_ADVICE}");
    }
    let has_own = config::operator_token().is_some_and(|token| !token.trim().is_empty());
    if has_own || operator_token::is_kept(folder) {
        return Ok(done);
    }
    // The store has but its hash, and makes no new one.
    Ok(format!(
        "{done}\nIts operator token is still the one of the store that was backed up, which is not in the backup: keep the file \
         `operator-token` of that store's folder, or start the node with one of your own in MUSTER_ADMIN_TOKEN."
    ))
}

/// Makes the next node that starts treat the store as restored.
pub(super) async fn mark_restored(config: &Config) -> Result<(), RunError> {
    let (store, limits) = (&config.store, &config.limits);
    let opened = match store.postgres() {
        Some(settings) => Box::pin(SqlStore::postgres_with(&settings, limits)).await,
        None if store.data_dir.join(STORE).exists() => {
            SqlStore::embedded_with(&store.data_dir, limits, store.allow_readable_files)
        }
        None => {
            let folder = store.data_dir.display();
            return Err(format!("there is no store in {folder}: set store.url or store.data_dir").into());
        }
    };
    let opened = opened.map_err(backup::problem)?;
    let marked = opened.mark_restored(muster_platform::system_clock::own_time()).await;
    opened.close().await;
    marked.map_err(backup::problem)?;
    super::print(&format!("The store is marked as restored. Start the nodes.\n{TO_REPEAT}"));
    Ok(())
}

fn folder(config: &Config) -> Result<&Path, RunError> {
    if config.store.is_embedded() {
        return Ok(&config.store.data_dir);
    }
    Err("store.url names a PostgreSQL, which is backed up with its own tools: pg_dump and pg_restore, or base backups with \
         an archive of its log"
        .into())
}
