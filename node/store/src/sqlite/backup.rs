//! Backs up and restores the embedded store. A backup is one SQLite file rather than an archive.
//! Standard tools can therefore open and check it, and the data does not have to be written a
//! second time to pack it. The analytics database is stored in an extra table of that file, split
//! into pieces.
//!
//! The copy is made with `VACUUM INTO`, which reads in one transaction. So the node can continue to
//! run, and the backup includes every write that was acknowledged before the backup began. SQLite's
//! incremental backup API would never finish on a busy node, because it restarts whenever another
//! process writes. The backup gets its final name only once it is complete and synced to disk.

use std::fs::File;
use std::io::{Error, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use muster_platform::private_files;
use muster_protocol::base::time::Timestamp;
use rusqlite::{Connection, OpenFlags, params};

use super::configure;
use super::folder::{self, ANALYTICS_FILE, COPIED_MARKER, LOCK_FILE, STORE_FILE};
use crate::sql::sqlite::sql_error;
use crate::{StoreError, StoreResult, migrations};

/// Marks the store as restored, so that the next node to start runs the recovery. `?1` is the time
/// in milliseconds, as big-endian bytes.
pub(crate) const MARK_RESTORED: &str = "INSERT INTO meta (key, value) VALUES ('restored_at', ?1) ON CONFLICT (key) DO UPDATE SET value = ?1";

/// The analytics database is stored in pieces of this size.
const PIECE_BYTES: usize = 1024 * 1024;

fn io_error<'a>(action: &'a str, path: &'a Path) -> impl FnOnce(Error) -> StoreError + 'a {
    move |error| StoreError::Unavailable(format!("cannot {action} {}: {error}", path.display()))
}

fn unavailable(problem: String) -> StoreError {
    StoreError::Unavailable(problem)
}

/// Returns the error's message without the "unavailable" prefix, which would be misleading for a
/// file that the operator has specified.
pub fn error_message(error: StoreError) -> String {
    match error {
        StoreError::Unavailable(problem) => problem,
        other => other.to_string(),
    }
}

/// The path with a suffix appended.
fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Whether the file exists and is not empty.
pub(crate) fn is_non_empty_file(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| file.len() > 0)
}

/// Backs up a folder's store to a file. Fails if there is no store, if the file exists and
/// `replace` is not set, or if the file cannot be written completely.
pub fn back_up(folder: &Path, file: &Path, replace: bool) -> StoreResult<()> {
    let store = folder.join(STORE_FILE);
    if !is_non_empty_file(&store) {
        return Err(unavailable(format!(
            "there is no store in {}",
            folder.display()
        )));
    }

    let is_in_store = [STORE_FILE, ANALYTICS_FILE]
        .iter()
        .any(|name| same_file(&folder.join(name), file));
    if is_in_store || (file.exists() && !replace) {
        let advice = if is_in_store {
            "it is the store itself, so choose another path"
        } else {
            "pass --overwrite to replace it"
        };
        return Err(unavailable(format!(
            "{} already exists: {advice}",
            file.display()
        )));
    }

    let partial = PartialFile::for_destination(file)?;
    copy(&store, &partial.path)?;
    if is_non_empty_file(&folder.join(ANALYTICS_FILE)) {
        let analytics = PartialFile::new(with_suffix(file, ".figures.partial"))?;
        copy(&folder.join(ANALYTICS_FILE), &analytics.path)?;
        embed_analytics(&partial.path, &analytics.path)?;
    }

    check_integrity(&partial.path)?;
    partial.persist(file)
}

fn same_file(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// A temporary file that is renamed once it is complete. It is deleted if it is dropped before
/// then.
pub(crate) struct PartialFile {
    pub path: PathBuf,
    file: File,
    /// Prevents two processes from writing the same file. The lock is a separate file, because on
    /// NFS and macOS a lock on the database would also block SQLite.
    _lock: File,
}

impl PartialFile {
    /// Creates the temporary file that will be renamed to `file`.
    pub fn for_destination(file: &Path) -> StoreResult<Self> {
        Self::new(with_suffix(file, ".partial"))
    }

    fn new(path: PathBuf) -> StoreResult<Self> {
        let lock =
            private_files::open(&with_suffix(&path, ".lock")).map_err(io_error("write", &path))?;
        if lock.try_lock().is_err() {
            return Err(unavailable(format!(
                "{} is being written by another process. Wait for that process to finish",
                path.display()
            )));
        }

        let file = private_files::open(&path).map_err(io_error("write", &path))?;
        // Discard anything left by a killed process.
        file.set_len(0).map_err(io_error("write", &path))?;
        Ok(Self {
            path,
            file,
            _lock: lock,
        })
    }

    fn persist(self, file: &Path) -> StoreResult<()> {
        self.file
            .sync_all()
            .map_err(io_error("write", &self.path))?;
        std::fs::rename(&self.path, file).map_err(io_error("write", file))?;
        let folder = file
            .parent()
            .filter(|folder| !folder.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        File::open(folder)
            .and_then(|folder| folder.sync_all())
            .map_err(io_error("write", file))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        // A completed file has been renamed, so this does not remove it.
        let _ = std::fs::remove_file(&self.path);
        let _ = std::fs::remove_file(with_suffix(&self.path, ".lock"));
    }
}

/// Writes a consistent snapshot of a database to an empty file.
fn copy(from: &Path, to: &Path) -> StoreResult<()> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let failed =
        |error: rusqlite::Error| unavailable(format!("cannot copy {}: {error}", from.display()));
    let connection = Connection::open_with_flags(from, flags).map_err(failed)?;
    configure(&connection)?;
    let to = to.to_str().ok_or_else(|| {
        unavailable(format!(
            "the path {} is not UTF-8. Choose another path",
            to.display()
        ))
    })?;
    connection.execute("VACUUM INTO ?1", [to]).map_err(failed)?;
    Ok(())
}

/// Stores the analytics database `file` in a table of the backup, in pieces.
fn embed_analytics(backup: &Path, file: &Path) -> StoreResult<()> {
    let mut connection = open_scratch(backup)?;
    let transaction = connection.transaction().map_err(sql_error)?;
    transaction
        .execute_batch(
            "CREATE TABLE backup_figures (piece INTEGER PRIMARY KEY, bytes BLOB NOT NULL) STRICT",
        )
        .map_err(sql_error)?;

    let mut from = File::open(file).map_err(io_error("read", file))?;
    for number in 0_i64.. {
        let mut piece = Vec::with_capacity(PIECE_BYTES);
        let limited = &mut std::io::Read::take(&mut from, PIECE_BYTES as u64);
        std::io::Read::read_to_end(limited, &mut piece).map_err(io_error("read", file))?;
        if piece.is_empty() {
            break;
        }

        transaction
            .execute(
                "INSERT INTO backup_figures (piece, bytes) VALUES (?1, ?2)",
                params![number, piece],
            )
            .map_err(sql_error)?;
    }

    transaction.commit().map_err(sql_error)
}

/// Opens a temporary database. It needs no rollback journal, because it is discarded on failure.
pub(crate) fn open_scratch(path: &Path) -> StoreResult<Connection> {
    let connection = Connection::open(path).map_err(sql_error)?;
    connection
        .pragma_update(None, "journal_mode", "OFF")
        .map_err(sql_error)?;
    connection
        .pragma_update(None, "synchronous", "OFF")
        .map_err(sql_error)?;
    Ok(connection)
}

/// Runs SQLite's integrity check.
fn check_integrity(path: &Path) -> StoreResult<()> {
    let connection = Connection::open(path).map_err(sql_error)?;
    let result: String = connection
        .query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))
        .map_err(sql_error)?;
    if result == "ok" {
        Ok(())
    } else {
        Err(unavailable(format!(
            "{} is damaged: {result}",
            path.display()
        )))
    }
}

/// Restores a backup into a folder. Fails if the backup is incomplete or too new, or if the folder
/// is in use or not writable. Unless `replace` is set, it also fails if the folder already holds a
/// store.
pub fn restore(folder: &Path, file: &Path, replace: bool, now: Timestamp) -> StoreResult<()> {
    if !file.exists() {
        return Err(unavailable(format!("there is no file {}", file.display())));
    }

    if !is_non_empty_file(file) {
        return Err(unavailable(format!(
            "{} is not a backup: the file is empty",
            file.display()
        )));
    }

    let _lock = folder::lock(folder)?;
    let store = folder.join(STORE_FILE);
    let analytics = folder.join(ANALYTICS_FILE);
    if is_non_empty_file(&store) && !replace {
        return Err(unavailable(format!(
            "{} already contains a store. Pass `--overwrite` to replace it",
            folder.display()
        )));
    }

    let partial = PartialFile::for_destination(&store)?;
    let mut from = File::open(file).map_err(io_error("read", file))?;
    std::io::copy(&mut from, &mut &partial.file).map_err(io_error("copy", file))?;
    let invalid_backup = |error| {
        unavailable(format!(
            "{} is not a backup of a Muster store: {}",
            file.display(),
            error_message(error)
        ))
    };

    check_integrity(&partial.path).map_err(invalid_backup)?;
    let connection = open_scratch(&partial.path)?;
    migrations::check(&connection).map_err(invalid_backup)?;
    connection
        .execute(MARK_RESTORED, params![now.unix_ms().to_be_bytes().to_vec()])
        .map_err(sql_error)?;

    let partial_analytics = PartialFile::for_destination(&analytics)?;
    extract_analytics(&connection, &partial_analytics)?;
    connection.close().map_err(|(_, error)| sql_error(error))?;
    install(folder, partial, partial_analytics)
}

/// Replaces a locked folder's main and analytics databases with two completely written files.
pub(crate) fn install(
    folder: &Path,
    partial: PartialFile,
    partial_analytics: PartialFile,
) -> StoreResult<()> {
    let store = folder.join(STORE_FILE);
    let analytics = folder.join(ANALYTICS_FILE);

    // `protect` sets the files' permissions, but also creates empty database files if they are
    // missing. So it must not be called earlier, or a failed restore could leave an empty store
    // behind.
    folder::protect(folder, true)?;
    for old in [&store, &analytics] {
        merge_sidecar_files(old)?;
    }

    for new_file in [
        &partial_analytics.path,
        &partial.path,
        &folder.join(LOCK_FILE),
    ] {
        private_files::give_to_owner_of_folder(new_file)
            .map_err(io_error("change the owner of", new_file))?;
    }

    // Remove the "copied" marker, because it described the store that is being replaced.
    let _ = std::fs::remove_file(folder.join(COPIED_MARKER));
    partial_analytics.persist(&analytics)?;
    partial.persist(&store)
}

/// Extracts the analytics database into its own file and removes it from the restored store.
fn extract_analytics(backup: &Connection, analytics: &PartialFile) -> StoreResult<()> {
    let sql = "SELECT count(*) FROM sqlite_schema WHERE name = 'backup_figures'";
    let table_count: i64 = backup
        .query_row(sql, [], |row| row.get(0))
        .map_err(sql_error)?;
    if table_count == 0 {
        // A manual copy of the store has no analytics table.
        return Ok(());
    }

    let mut file = &analytics.file;
    file.seek(SeekFrom::Start(0))
        .map_err(io_error("write", &analytics.path))?;
    let mut pieces = backup
        .prepare("SELECT bytes FROM backup_figures ORDER BY piece")
        .map_err(sql_error)?;
    let mut pieces = pieces.query([]).map_err(sql_error)?;

    while let Some(piece) = pieces.next().map_err(sql_error)? {
        let bytes: Vec<u8> = piece.get(0).map_err(sql_error)?;
        file.write_all(&bytes)
            .map_err(io_error("write", &analytics.path))?;
    }

    drop(pieces);
    backup
        .execute_batch("DROP TABLE backup_figures")
        .map_err(sql_error)
}

/// Merges the old database's write-ahead log into its main file, so that one rename can replace the
/// database atomically.
fn merge_sidecar_files(path: &Path) -> StoreResult<()> {
    if is_non_empty_file(path) {
        // Only log a failure, because damage to the old store may be the reason for the restore.
        let merged = Connection::open(path)
            .and_then(|connection| connection.pragma_update(None, "journal_mode", "DELETE"));
        if let Err(error) = merged {
            tracing::warn!(path = %path.display(), %error, "the store being replaced is damaged; continuing to restore the backup");
        }
    }

    for suffix in ["-wal", "-shm", "-journal"] {
        let sidecar = with_suffix(path, suffix);
        if sidecar.exists() {
            std::fs::remove_file(&sidecar).map_err(io_error("remove", &sidecar))?;
        }
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
    use std::time::Duration;

    use muster_protocol::base::json::Json;
    use muster_protocol::limits::Limits;
    use muster_protocol::reports::analytics::{AnalyticsInterval, Figures};
    use muster_protocol::streams::chunk::Chunk;

    use super::*;
    use crate::conformance::{add_agent, append, append_of, at, task, user};
    use crate::types::{AnalyticsEntry, AnalyticsQuery, AnalyticsStore};
    use crate::{SqlAnalytics, Store};

    fn chunk(seq: u64) -> Chunk {
        Chunk {
            seq,
            body: Json::from_value(&format!("chunk {seq}")),
            idempotency_key: None,
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_was_acknowledged_before_is_in_a_backup_of_a_busy_store_which_goes_on_elsewhere() {
        let place = tempfile::tempdir().unwrap();
        let folder = place.path().join("data");
        let file = place.path().join("backup.db");
        let other = place.path().join("other");
        let store = Arc::new(Store::embedded(&folder, &Limits::default()).unwrap());
        let figures = SqlAnalytics::embedded(&folder).unwrap();
        let client = add_agent(&store, 1, None).await;
        let provider = add_agent(&store, 2, None).await;
        let counted = Figures {
            chunks: 7,
            ..Figures::default()
        };

        let entry = AnalyticsEntry {
            agent: client.id,
            minute: at(0),
            capability: "a".into(),
            stats: counted,
        };
        figures.add_analytics(vec![entry]).await.unwrap();

        let stop = Arc::new(AtomicBool::new(false));
        let mut producers = Vec::new();
        for n in 1..=4_u8 {
            let order = task(n, &client, &provider);
            store.create_task(order.clone(), None).await.unwrap();
            let epoch = store.claim_stream(order.id, 0, 0).await.unwrap().epoch;
            let store = store.clone();
            let stop = stop.clone();
            let last = Arc::new(AtomicU64::new(0));
            let acknowledged = last.clone();
            let producing = tokio::spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    let seq = last.load(Ordering::SeqCst) + 1;
                    append(&store, append_of(order.id, epoch, vec![chunk(seq)]))
                        .await
                        .unwrap();
                    last.store(seq, Ordering::SeqCst);
                }
            });
            producers.push((order.id, acknowledged, producing));
        }

        for round in 0..3 {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let before: Vec<u64> = producers
                .iter()
                .map(|(_, last, _)| last.load(Ordering::SeqCst))
                .collect();
            assert!(before.iter().all(|last| *last > 0));

            let from = folder.clone();
            let to = file.clone();
            tokio::task::spawn_blocking(move || back_up(&from, &to, round > 0))
                .await
                .unwrap()
                .unwrap();

            restore(&other, &file, round > 0, Timestamp::default()).unwrap();
            let copy = Store::embedded(&other, &Limits::default()).unwrap();
            for ((id, ..), before) in producers.iter().zip(before) {
                let chunks = copy
                    .read_chunks(*id, 0, u64::MAX >> 1, usize::MAX)
                    .await
                    .unwrap();
                assert!(
                    chunks.len() as u64 >= before,
                    "{} of {before}",
                    chunks.len()
                );

                assert!(
                    chunks
                        .iter()
                        .zip(1..)
                        .all(|(found, seq)| *found == chunk(seq))
                );

                // The stream continues in the copy at the seq that it had reached.
                let head = copy.claim_stream(*id, 0, 0).await.unwrap();
                let next = append_of(*id, head.epoch, vec![chunk(head.last_seq + 1)]);
                append(&copy, next).await.unwrap();
            }

            copy.create_user(user(1)).await.unwrap();
            copy.close().await;
            let copied = SqlAnalytics::embedded(&other).unwrap();
            let query = AnalyticsQuery {
                agents: vec![client.id],
                interval: AnalyticsInterval::Day,
                from: at(-86_400_000),
            };
            assert_eq!(
                copied.analytics_by_interval(query).await.unwrap()[0]
                    .1
                    .chunks,
                7
            );
            copied.close_analytics().await;
        }

        stop.store(true, Ordering::SeqCst);
        for (_, _, producing) in producers {
            producing.await.unwrap();
        }

        let names = |path: &Path| {
            let entries = std::fs::read_dir(path)
                .unwrap()
                .map(|entry| entry.unwrap().file_name());
            let mut names: Vec<_> = entries.map(|name| name.into_string().unwrap()).collect();
            names.sort();
            names
        };
        assert_eq!(
            names(place.path()),
            ["backup.db", "data", "other"],
            "nothing half done is left"
        );
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        store.close().await;
    }

    #[tokio::test]
    async fn nothing_is_overwritten_by_mistake_and_what_is_no_backup_changes_nothing() {
        let place = tempfile::tempdir().unwrap();
        let folder = place.path().join("data");
        let file = place.path().join("backup.db");
        let said = |result: StoreResult<()>| result.unwrap_err().to_string();
        assert!(said(back_up(&folder, &file, false)).contains("no store"));
        let store = Store::embedded(&folder, &Limits::default()).unwrap();
        store.create_user(user(1)).await.unwrap();
        back_up(&folder, &file, false).unwrap();
        assert!(said(back_up(&folder, &file, false)).contains("--overwrite"));
        assert!(
            said(back_up(&folder, &folder.join(STORE_FILE), true)).contains("the store itself")
        );
        assert!(said(restore(&folder, &file, true, Timestamp::default())).contains("in use"));
        store.create_user(user(2)).await.unwrap();
        store.close().await;
        drop(store);
        assert!(said(restore(&folder, &file, false, Timestamp::default())).contains("--overwrite"));

        let torn = place.path().join("torn.db");
        let bytes = std::fs::read(&file).unwrap();
        std::fs::write(&torn, &bytes[..bytes.len() / 2]).unwrap();
        let other = place.path().join("other.db");
        Connection::open(&other)
            .unwrap()
            .execute_batch("CREATE TABLE x (y)")
            .unwrap();

        let text = place.path().join("text");
        std::fs::write(&text, "no database").unwrap();
        let new = place.path().join("new");
        for wrong in [&torn, &other, &text] {
            assert!(
                said(restore(&folder, wrong, true, Timestamp::default())).contains("not a backup"),
                "{}",
                wrong.display()
            );
            assert!(
                !error_message(restore(&new, wrong, false, Timestamp::default()).unwrap_err())
                    .contains("unavailable")
            );
            assert!(
                !new.join(STORE_FILE).exists(),
                "a store that nobody has made"
            );
        }

        let store = Store::embedded(&folder, &Limits::default()).unwrap();
        assert!(
            store.user(user(2).id).await.is_ok(),
            "what was there is there"
        );
        store.close().await;
        drop(store);
        restore(&folder, &file, true, Timestamp::default()).unwrap();

        let store = Store::embedded(&folder, &Limits::default()).unwrap();
        assert!(store.user(user(1).id).await.is_ok() && store.user(user(2).id).await.is_err());
        store.close().await;
    }
}
