//! Locks the embedded store's data folder, and restricts its files to their owner.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use muster_platform::private_files;

use crate::{StoreError, StoreResult};

/// The store's database.
pub const STORE_FILE: &str = "muster.db";
/// The analytics database.
pub const ANALYTICS_FILE: &str = "analytics.db";
/// The process that has the store open locks this file.
pub const LOCK_FILE: &str = "muster.lock";
/// A marker file, which exists if the store has been copied to another database and is probably out
/// of date.
pub const COPIED_MARKER: &str = "copied";
/// The suffixes of a database file and of the files that SQLite keeps beside it, such as the
/// write-ahead log. These are called sidecar files. SQLite creates them with the permissions of the
/// database file.
const FILE_SUFFIXES: &[&str] = &["", "-wal", "-shm", "-journal"];

/// Creates the folder if needed, and locks it against other processes. Fails if the folder is not
/// writable or is already locked.
pub fn lock(folder: &Path) -> StoreResult<File> {
    let failed = |what: &str, error: std::io::Error| {
        StoreError::Unavailable(format!("{what} {}: {error}", folder.display()))
    };
    check_name(folder)?;
    private_files::make_folder(folder).map_err(|error| failed("cannot create", error))?;
    let lock = private_files::open(&folder.join(LOCK_FILE))
        .map_err(|error| failed("cannot lock", error))?;
    lock.try_lock().map_err(|_| {
        StoreError::Unavailable(format!("{} is in use by another process", folder.display()))
    })?;
    Ok(lock)
}

/// Prevents nodes from using a folder, without writing to the folder. Returns `None` if there is no
/// lock file, which means that no node is running.
pub fn lock_for_reading(folder: &Path) -> StoreResult<Option<File>> {
    let Ok(lock) = File::open(folder.join(LOCK_FILE)) else {
        return Ok(None);
    };
    lock.try_lock_shared().map_err(|_| {
        StoreError::Unavailable(format!(
            "{} is in use by a node: stop it first",
            folder.display()
        ))
    })?;
    Ok(Some(lock))
}

/// Returns a value that a restart keeps, but that differs for a copy of the store's file. This is the
/// file's creation time or, if the system has none, its inode number, which a copy can reuse.
pub fn store_file_identity(folder: &Path) -> Option<[u8; 16]> {
    let metadata = folder.join(STORE_FILE).metadata().ok()?;
    let identity = match metadata.created() {
        Ok(created) => created.duration_since(UNIX_EPOCH).ok()?.as_nanos(),
        Err(_) => metadata.ino().into(),
    };
    Some(identity.to_be_bytes())
}

/// Rejects a folder name that is probably a mistake: an empty name (often from an unset variable),
/// or a name with an unexpanded `~` or `$`. A folder that already contains a store may have any
/// name.
pub fn check_name(folder: &Path) -> StoreResult<()> {
    if folder.join(STORE_FILE).exists() {
        return Ok(());
    }

    let name = folder.to_string_lossy();
    let invalid_name =
        |problem: &str| Err(StoreError::Unavailable(format!("store.data_dir {problem}")));
    if name.is_empty() {
        invalid_name("is empty. Specify a folder, or `.` for the working directory")
    } else if name.starts_with('~') || name.contains('$') {
        invalid_name(&format!(
            "is {name}, but `~` and environment variables are not expanded. Write the full path"
        ))
    } else {
        Ok(())
    }
}

/// Makes the store's files owner-only. With `allow_readable`, a failure is only logged.
///
/// # Errors
/// Fails if other users can read a file and its permissions cannot be changed.
pub fn protect(folder: &Path, allow_readable: bool) -> StoreResult<()> {
    match private_files::make_folder_private(folder) {
        Ok(true) => {}
        Ok(false) => tracing::warn!(
            folder = %folder.display(),
            "other users can list the store's folder, although they cannot read its files. Use `chown` \
             and `chmod 700` to restrict the folder to the user that runs the node"
        ),
        Err(error) => {
            tracing::warn!(folder = %folder.display(), %error, "cannot check the permissions of the store's folder")
        }
    }

    for name in [LOCK_FILE, STORE_FILE, ANALYTICS_FILE] {
        let path = folder.join(name);
        create_database_file(&path)?;
        for file in with_sidecar_files(&path) {
            let Err(error) = private_files::protect(&file) else {
                continue;
            };
            if !allow_readable {
                return Err(StoreError::Unavailable(format!(
                    "{error}. To start anyway, set `store.allow_readable_files = true`"
                )));
            }
            tracing::warn!(%error, "the store is readable by other users");
        }
    }

    protect_copies(folder);
    Ok(())
}

/// Creates an empty database file that only its owner can read. Call this before SQLite opens the
/// file, because SQLite would create it readable by everyone.
pub fn create_database_file(path: &Path) -> StoreResult<()> {
    let opened = private_files::open(path);
    opened.map(drop).map_err(|error| {
        StoreError::Unavailable(format!("cannot open {}: {error}", path.display()))
    })
}

/// Returns the paths of a database and its sidecar files. Symlinks are resolved, because SQLite
/// names the sidecars after the real file.
fn with_sidecar_files(path: &Path) -> Vec<PathBuf> {
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let with_suffix = |suffix: &&str| {
        let mut name = path.clone().into_os_string();
        name.push(suffix);
        PathBuf::from(name)
    };
    FILE_SUFFIXES
        .iter()
        .map(with_suffix)
        .filter(|file| file.exists())
        .collect()
}

/// Makes any manual copies of the databases in the folder owner-only, because they contain the same
/// secrets. Failures are only logged, because the node may not own those files.
fn protect_copies(folder: &Path) {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    for entry in entries {
        let name = entry.file_name();
        let is_copy = [STORE_FILE, ANALYTICS_FILE]
            .iter()
            .any(|own| name.as_encoded_bytes().starts_with(own.as_bytes()));
        if is_copy && let Err(error) = private_files::protect(&entry.path()) {
            tracing::warn!(%error, "a copy of the store is readable by other users");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt;

    use muster_protocol::limits::Limits;

    use super::*;
    use crate::{SqlAnalytics, Store};

    fn modes(folder: &Path) -> BTreeMap<String, u32> {
        let entries = std::fs::read_dir(folder).unwrap().map(Result::unwrap);
        let mode =
            |entry: &std::fs::DirEntry| entry.metadata().unwrap().permissions().mode() & 0o777;
        entries
            .map(|entry| (entry.file_name().into_string().unwrap(), mode(&entry)))
            .collect()
    }

    #[tokio::test]
    async fn nobody_else_reads_any_file_of_a_store_new_or_old() {
        let place = tempfile::tempdir().unwrap();
        let folder = place.path().join("data");
        for round in ["new", "old"] {
            let store = Store::embedded(&folder, &Limits::default()).unwrap();
            let _figures = SqlAnalytics::embedded(&folder).unwrap();
            store.count_agents().await.unwrap();
            let found = modes(&folder);
            for name in [
                "muster.db",
                "muster.db-wal",
                "muster.db-shm",
                "muster.lock",
                "analytics.db",
                "analytics.db-wal",
            ] {
                assert!(
                    found.contains_key(name),
                    "{round}: {name} is not in {found:?}"
                );
            }

            assert!(
                found.values().all(|mode| *mode == 0o600),
                "{round}: {found:?}"
            );
            assert_eq!(
                folder.metadata().unwrap().permissions().mode() & 0o777,
                0o700,
                "{round}"
            );

            // The store's writer would otherwise delete files while they are listed.
            store.close().await;
            drop(store);

            // Make the files readable by everybody.
            std::fs::copy(folder.join("muster.db"), folder.join("muster.db.bak")).unwrap();
            for name in modes(&folder).keys() {
                std::fs::set_permissions(folder.join(name), Permissions::from_mode(0o644)).unwrap();
            }
            std::fs::set_permissions(&folder, Permissions::from_mode(0o755)).unwrap();
        }
    }
}
