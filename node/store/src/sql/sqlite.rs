//! Runs statements on a SQLite connection.

use parking_lot::{ReentrantMutex, ReentrantMutexGuard};
use rusqlite::Connection;

use super::{Row, RowVisitor, SqlFailure, Value};
use crate::{StoreError, StoreResult};

/// A SQLite connection. The lock is reentrant, because a thread locks the connection for a complete
/// store call and then again for each statement.
pub struct SqliteConnection(ReentrantMutex<Connection>);

impl SqliteConnection {
    /// The connection must already be configured.
    #[must_use]
    pub const fn new(connection: Connection) -> Self {
        Self(ReentrantMutex::new(connection))
    }

    pub fn lock(&self) -> ReentrantMutexGuard<'_, Connection> {
        self.0.lock()
    }

    pub(crate) fn get_mut(&mut self) -> &mut Connection {
        self.0.get_mut()
    }

    /// Runs a statement and returns the number of changed rows.
    pub(crate) fn execute(&self, sql: &str, values: &[Value<'_>]) -> Result<usize, SqlFailure> {
        let connection = self.lock();
        let mut statement = connection.prepare_cached(sql).map_err(sql_error)?;
        Ok(statement
            .execute(rusqlite::params_from_iter(values))
            .map_err(sql_error)?)
    }

    /// Like [`Self::execute`], once for each row of values.
    pub(crate) fn execute_for_each(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
    ) -> Result<usize, SqlFailure> {
        let connection = self.lock();
        let mut statement = connection.prepare_cached(sql).map_err(sql_error)?;
        rows.iter()
            .map(|row| {
                Ok(statement
                    .execute(rusqlite::params_from_iter(row))
                    .map_err(sql_error)?)
            })
            .sum()
    }

    /// Passes each row of a query to `visit`, until `visit` returns `false`.
    pub(super) fn visit_rows(
        &self,
        sql: &str,
        values: &[Value<'_>],
        visit: RowVisitor<'_>,
    ) -> Result<(), SqlFailure> {
        let connection = self.lock();
        let mut statement = connection.prepare_cached(sql).map_err(sql_error)?;
        let mut rows = statement
            .query(rusqlite::params_from_iter(values))
            .map_err(sql_error)?;

        while let Some(row) = rows.next().map_err(sql_error)? {
            if !visit(&mut Row::Sqlite { row, next: 0 })? {
                break;
            }
        }
        Ok(())
    }
}

/// Runs a statement that has no parameters, and caches its compiled form.
pub(crate) fn execute(connection: &Connection, sql: &str) -> StoreResult<()> {
    connection
        .prepare_cached(sql)
        .and_then(|mut statement| statement.execute([]))
        .map_err(sql_error)?;
    Ok(())
}

/// Maps a SQLite error to a store error.
pub(crate) fn sql_error(error: rusqlite::Error) -> StoreError {
    match &error {
        rusqlite::Error::QueryReturnedNoRows => StoreError::NotFound,
        rusqlite::Error::SqliteFailure(failure, _)
            if failure.code == rusqlite::ErrorCode::ConstraintViolation
                && matches!(
                    failure.extended_code.get(),
                    rusqlite::ffi::SQLITE_CONSTRAINT_UNIQUE
                        | rusqlite::ffi::SQLITE_CONSTRAINT_PRIMARYKEY
                ) =>
        {
            StoreError::AlreadyExists
        }
        _ => StoreError::Unavailable(error.to_string()),
    }
}
