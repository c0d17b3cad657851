//! The embedded store, which uses SQLite with a write-ahead log and `synchronous=FULL`. One thread
//! performs all writes with group commit, and a few connections serve reads.
//!
//! New chunks of tasks' output streams first go into the chunk journal. They are later moved to
//! their permanent tables.

pub mod backup;
pub mod folder;
pub mod inspect;
pub mod journal;
pub mod readers;
pub mod streams;
pub mod upgrade;
pub mod vacuum;
pub mod writer;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use muster_platform::reply::Reply;
use muster_protocol::base::ids::TaskId;
use muster_protocol::limits::Limits;
use parking_lot::Mutex;
use rusqlite::config::DbConfig;
use rusqlite::{Connection, OpenFlags, TransactionBehavior};

use self::journal::{ChunkJournal, Memtable};
use self::readers::ReaderPool;
use self::upgrade::SafetyCopy;
use self::writer::{QueuedWrite, SqliteWriter, WriteReplyCallback};
use crate::append::AppendReply;
use crate::migrations::filter_indexes;
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{
    ErasedOutput, ErasedTransaction, Execution, Sql, TypedExecution, ready, transaction,
};
use crate::types::StreamAppend;
use crate::{StoreError, StoreResult, migrations};

pub struct SqliteDatabase {
    folder: PathBuf,
    writer: SqliteWriter,
    readers: Arc<ReaderPool>,
    /// Stream chunks that are committed to the journal but have not been moved to their permanent
    /// tables.
    pub(crate) memtable: Arc<Mutex<Memtable>>,
    pub(crate) has_filter_indexes: bool,
    /// Whether the write-ahead log still has to be truncated, because a reader blocked the last
    /// attempt.
    needs_log_truncation: AtomicBool,
    /// Keeps other processes out of the folder. If two nodes shared a folder, they would constantly
    /// take over each other's streams.
    _lock: File,
}

pub(crate) const READERS: usize = 6;
const BUSY_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// The number of 4 KiB pages in the write-ahead log that triggers a checkpoint. All writes wait
/// while the checkpoint copies the pages into the database.
const WAL_PAGES: i64 = 2_048;

impl SqliteDatabase {
    /// Opens the database in a folder, and creates both if necessary. The files are made private.
    /// If that is not possible, `allow_readable` lets the store open even though other users can
    /// read them.
    ///
    /// # Errors
    /// Fails if the folder is not writable, is in use by another process or contains a newer
    /// database, or if other users can read its files.
    pub fn open(folder: &Path, limits: &Limits, allow_readable: bool) -> StoreResult<Self> {
        let lock = folder::lock(folder)?;
        folder::protect(folder, allow_readable)?;
        let copied_marker = folder.join(folder::COPIED_MARKER);
        if copied_marker.exists() {
            tracing::warn!(
                "this store was copied to another database, and may now be out of date. Configure the node \
                 to use that database. If you intend to keep using this store, delete {} to remove this \
                 warning",
                copied_marker.display()
            );
        }

        let path = folder.join(folder::STORE_FILE);
        let connection = connect_and_migrate(folder, SafetyCopy::Make)?;
        let has_filter_indexes = ready(filter_indexes::create_if_quick(&Sql::Sqlite(&connection)))?;
        if !has_filter_indexes {
            tracing::warn!(
                "indexes are missing, so it is slow to filter tasks by capability or end user. To add the \
                 indexes, stop the node and run `muster store index`"
            );
        }

        // Keep temporary data in memory. SQLite's undo logs for single statements would otherwise
        // spill to disk at 64 KiB. This is set only after the migrations, because a migration may
        // sort an entire table, which might not fit into memory.
        connection
            .lock()
            .pragma_update(None, "temp_store", "MEMORY")
            .map_err(sql_error)?;
        let readers = Arc::new(ReaderPool::open(&path, READERS)?);
        let journal = ChunkJournal::load(&connection.lock(), limits.store_journal_bytes_max)?;

        let memtable = journal.memtable();
        let writer = SqliteWriter::start(connection, journal, limits).map_err(|error| {
            StoreError::Unavailable(format!("cannot start the writer's thread: {error}"))
        })?;
        Ok(Self {
            folder: folder.to_owned(),
            writer,
            readers,
            has_filter_indexes,
            memtable,
            needs_log_truncation: false.into(),
            _lock: lock,
        })
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) async fn append(&self, append: StreamAppend, done: AppendReply) {
        self.writer
            .submit(QueuedWrite::Append { append, done })
            .await;
    }

    /// Moves all chunks of `tasks_to_flush` from the journal to their permanent tables, and then
    /// runs a write. Returns the write's result once it is durable.
    pub(crate) fn write(
        &self,
        tasks_to_flush: Vec<TaskId>,
        statements: ErasedTransaction,
    ) -> Execution<'_> {
        Box::pin(async move {
            let (reply, answer) = Reply::channel();
            let run = Box::new(move |connection: &SqliteConnection| {
                let result = statements.run_embedded(connection);
                let outcome = result.as_ref().map(|_| ()).map_err(Clone::clone);
                let answer: WriteReplyCallback = Box::new(move |commit_error| {
                    // A write that failed reports its own error, whether or not the group commit
                    // succeeded.
                    reply.send(
                        result.and_then(|value| commit_error.cloned().map_or(Ok(value), Err)),
                    );
                });
                (outcome, answer)
            });
            self.writer
                .submit(QueuedWrite::Rows {
                    tasks_to_flush,
                    run,
                })
                .await;
            answer.await
        })
    }

    pub(crate) fn read(&self, statements: ErasedTransaction) -> Execution<'_> {
        Box::pin(self.readers.read(statements))
    }

    /// Removes all existing data from the chunk journal, by moving the chunks to their permanent
    /// tables. Also truncates the write-ahead log, unless a reader still needs it.
    pub(crate) async fn clear_journals(&self) -> StoreResult<()> {
        let (reply, response) = Reply::channel();
        self.writer.submit(QueuedWrite::ClearJournals(reply)).await;
        self.needs_log_truncation
            .store(!response.await?, Ordering::Relaxed);
        Ok(())
    }

    /// Releases a few free pages of the database file to the file system. Returns whether there
    /// were any pages to release. Also deletes the copy from before an upgrade once it has expired.
    pub(crate) async fn shrink(&self) -> StoreResult<bool> {
        let folder = self.folder.clone();
        tokio::task::spawn_blocking(move || upgrade::delete_expired_copy(&folder))
            .await
            .map_err(|_| StoreError::Unavailable("deleting a file crashed".into()))??;

        let has_free_pages = transaction!(|sql| vacuum::has_excess_free_pages(sql).await);
        let has_free_pages =
            TypedExecution::<bool>::new(self.read(has_free_pages.statements)).await?;
        if has_free_pages {
            self.write(
                Vec::new(),
                transaction!(|sql| vacuum::shrink_step(sql).await).statements,
            )
            .await?;
        } else if self.needs_log_truncation.load(Ordering::Relaxed) {
            self.clear_journals().await?;
        }

        Ok(has_free_pages)
    }

    /// Finishes the queued writes and closes the database.
    pub(crate) async fn close(&self) {
        self.writer.close().await;
        self.readers.close();
    }
}

/// Opens the connection that writes to the store, and applies the pending migrations.
fn connect_and_migrate(folder: &Path, safety_copy: SafetyCopy) -> StoreResult<SqliteConnection> {
    let connection = Connection::open(folder.join(folder::STORE_FILE)).map_err(sql_error)?;
    vacuum::configure(&connection)?;
    connection
        .pragma_update(None, "journal_mode", "WAL")
        .map_err(sql_error)?;

    // Sync every commit before acknowledging it, to survive a machine failure as well as a
    // process crash.
    connection
        .pragma_update(None, "synchronous", "FULL")
        .map_err(sql_error)?;

    // Checkpoint the write-ahead log less often than by default, which saves work. Concurrent
    // streams change the same pages again and again, and a checkpoint copies each page only
    // once, however often it has changed.
    connection
        .pragma_update(None, "wal_autocheckpoint", WAL_PAGES)
        .map_err(sql_error)?;

    // Without a limit, the log's file would keep the size of the largest transaction, such as a
    // migration.
    connection
        .pragma_update(None, "journal_size_limit", 8 * WAL_PAGES * 4_096)
        .map_err(sql_error)?;
    connection
        .pragma_update(None, "foreign_keys", true)
        .map_err(sql_error)?;
    configure(&connection)?;

    let mut connection = SqliteConnection::new(connection);
    upgrade::migrate(&mut connection, folder, safety_copy)?;
    Ok(connection)
}

/// Brings the store in a folder up to date, including its indexes, and creates it if necessary.
///
/// # Errors
/// Fails in the same cases as [`SqliteDatabase::open`].
pub fn migrate(folder: &Path, allow_readable: bool, safety_copy: SafetyCopy) -> StoreResult<()> {
    let _lock = folder::lock(folder)?;
    folder::protect(folder, allow_readable)?;

    let connection = connect_and_migrate(folder, safety_copy)?;
    ready(filter_indexes::create(&Sql::Sqlite(&connection)))?;
    AnalyticsDatabase::open(folder).map(drop)
}

/// Creates the indexes that a node skips at startup if the store is large.
///
/// # Errors
/// Fails if the store is in use or cannot be written.
pub fn create_indexes(folder: &Path) -> StoreResult<()> {
    let _lock = folder::lock(folder)?;
    let connection = Connection::open_with_flags(
        folder.join(folder::STORE_FILE),
        OpenFlags::SQLITE_OPEN_READ_WRITE,
    )
    .map_err(sql_error)?;
    migrations::check(&connection)?;
    ready(filter_indexes::create(&Sql::Sqlite(
        &SqliteConnection::new(connection),
    )))
}

/// The analytics database. It uses `synchronous=NORMAL`, so commits do not fsync.
pub struct AnalyticsDatabase {
    /// None once the database is closed.
    writer: Arc<Mutex<Option<SqliteConnection>>>,
    readers: Arc<ReaderPool>,
}

/// Read connections to the analytics database.
const ANALYTICS_READERS: usize = 2;

impl AnalyticsDatabase {
    /// Opens the database in the store's folder, which must already exist and be locked.
    ///
    /// # Errors
    /// Fails if the database cannot be written.
    pub fn open(folder: &Path) -> StoreResult<Self> {
        let path = folder.join(folder::ANALYTICS_FILE);
        folder::create_database_file(&path)?;
        let connection = Connection::open(&path).map_err(sql_error)?;
        vacuum::configure(&connection)?;
        connection
            .pragma_update(None, "journal_mode", "WAL")
            .map_err(sql_error)?;
        connection
            .pragma_update(None, "synchronous", "NORMAL")
            .map_err(sql_error)?;
        configure(&connection)?;

        let mut connection = SqliteConnection::new(connection);
        upgrade::without_table_checks(&mut connection, migrations::migrate_analytics)?;
        let readers = Arc::new(ReaderPool::open(&path, ANALYTICS_READERS)?);
        Ok(Self {
            writer: Arc::new(Mutex::new(Some(connection))),
            readers,
        })
    }

    /// Runs a transaction on a thread that may block.
    pub(crate) async fn write(&self, statements: ErasedTransaction) -> StoreResult<ErasedOutput> {
        let writer = self.writer.clone();
        let written = tokio::task::spawn_blocking(move || {
            let writer = writer.lock();
            let database = writer
                .as_ref()
                .ok_or_else(|| StoreError::Unavailable("closed".into()))?;
            let connection = database.lock();
            let transaction =
                rusqlite::Transaction::new_unchecked(&connection, TransactionBehavior::Immediate);
            let transaction = transaction.map_err(sql_error)?;
            let result = statements.run_embedded(database)?;
            transaction.commit().map_err(sql_error)?;
            Ok(result)
        });
        written
            .await
            .unwrap_or_else(|_| Err(StoreError::Unavailable("a write crashed".into())))
    }

    pub(crate) fn read(&self, statements: ErasedTransaction) -> Execution<'_> {
        Box::pin(self.readers.read(statements))
    }

    pub(crate) async fn truncate_log(&self) -> StoreResult<()> {
        let writer = self.writer.clone();
        let truncate = move || {
            writer
                .lock()
                .as_ref()
                .map(|database| vacuum::truncate_log(&database.lock()))
        };
        tokio::task::spawn_blocking(truncate)
            .await
            .ok()
            .flatten()
            .transpose()
            .map(drop)
    }

    pub(crate) async fn close(&self) {
        let writer = self.writer.clone();
        // Closing blocks on any running write, and then on the WAL checkpoint.
        let closed = tokio::task::spawn_blocking(move || drop(writer.lock().take())).await;
        if closed.is_err() {
            tracing::warn!("the analytics store did not close cleanly");
        }
        self.readers.close();
    }
}

/// Applies the settings that every connection needs.
pub(crate) fn configure(connection: &Connection) -> StoreResult<()> {
    connection.set_prepared_statement_cache_capacity(256);
    // Without the query planner stability guarantee (QPSG), SQLite plans with the values of
    // parameters, and therefore recompiles statements for every call.
    connection
        .set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_QPSG, true)
        .map_err(sql_error)?;
    connection.busy_timeout(BUSY_TIMEOUT).map_err(sql_error)?;

    // On macOS, a plain fsync leaves the data in the drive's cache, so ask for a full one. Other
    // systems ignore this setting.
    connection
        .pragma_update(None, "fullfsync", true)
        .map_err(sql_error)?;

    // Allows binding a list as one parameter.
    rusqlite::vtab::array::load_module(connection).map_err(sql_error)?;
    connection
        .pragma_update(None, "cache_size", -16_384)
        .map_err(sql_error)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::sql::statement::for_sqlite;

    /// What a statement goes over in an empty store, as SQLite says it.
    pub fn plan(sql: &str, parameters: usize) -> Vec<String> {
        let database = crate::conformance::template::in_memory();
        let connection = database.lock();
        configure(&connection).unwrap();
        let values = vec![rusqlite::types::Value::Integer(1); parameters];
        let mut statement = connection
            .prepare(&format!("EXPLAIN QUERY PLAN {}", for_sqlite(sql)))
            .unwrap();
        let rows = statement
            .query_map(rusqlite::params_from_iter(values), |row| row.get(3))
            .unwrap();
        rows.collect::<rusqlite::Result<_>>().unwrap()
    }
}
