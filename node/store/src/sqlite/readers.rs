//! A pool of read-only connections, which see the last commit without blocking the writer.

use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use rusqlite::{Connection, OpenFlags};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::configure;
use crate::sql::sqlite::{SqliteConnection, sql_error};
use crate::sql::{ErasedOutput, ErasedTransaction};
use crate::{StoreError, StoreResult, metrics};

pub struct ReaderPool {
    idle: Mutex<Vec<SqliteConnection>>,
    permits: Arc<Semaphore>,
}

impl ReaderPool {
    pub fn open(path: &Path, count: usize) -> StoreResult<Self> {
        let flags = OpenFlags::SQLITE_OPEN_READ_ONLY | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let open = || -> StoreResult<SqliteConnection> {
            let connection = Connection::open_with_flags(path, flags).map_err(sql_error)?;
            configure(&connection)?;
            // SQLite opens its files on the first read. Read now, so that any failure occurs at
            // startup rather than under load.
            connection
                .query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(()))
                .map_err(sql_error)?;
            Ok(SqliteConnection::new(connection))
        };

        let idle = (0..count)
            .map(|_| open())
            .collect::<StoreResult<Vec<_>>>()?;
        Ok(Self {
            idle: Mutex::new(idle),
            permits: Arc::new(Semaphore::new(count)),
        })
    }

    /// Runs a read on a blocking thread. Fails if the pool is closed.
    pub(crate) async fn read(
        self: &Arc<Self>,
        statements: ErasedTransaction,
    ) -> StoreResult<ErasedOutput> {
        let closed = || StoreError::Unavailable("closed".into());
        let permit = metrics::pool_wait(self.permits.clone().acquire_owned())
            .await
            .map_err(|_| closed())?;
        let connection = self.idle.lock().pop().ok_or_else(closed)?;
        let lease = ReaderLease {
            pool: self.clone(),
            connection: Some(connection),
            _permit: permit,
        };

        let read = tokio::task::spawn_blocking(move || {
            statements.run_embedded(lease.connection.as_ref().ok_or_else(closed)?)
        });
        read.await
            .unwrap_or_else(|_| Err(StoreError::Unavailable("a read crashed".into())))
    }

    pub fn close(&self) {
        self.permits.close();
        self.idle.lock().clear();
    }
}

/// A borrowed connection. Dropping it returns the connection and then releases the permit. A read
/// keeps running on its blocking thread even if the caller is cancelled, so that thread owns this
/// value.
struct ReaderLease {
    pool: Arc<ReaderPool>,
    connection: Option<SqliteConnection>,
    _permit: OwnedSemaphorePermit,
}

impl Drop for ReaderLease {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.pool.idle.lock().push(connection);
        }
    }
}
