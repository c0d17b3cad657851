//! A common interface to SQLite and PostgreSQL, with typed parameters and rows, so that the code of
//! each transaction is written once.
//!
//! Statements use PostgreSQL syntax, except that the first parameter is written `?1`. Each driver
//! translates them (see [`statement`]). SQLite has a single writer, so `Sql::lock` and `FOR UPDATE`
//! are skipped there. SQLite's futures are always ready on their first poll, so the writer thread
//! can run them without an async runtime. The PostgreSQL driver retries failed transactions, so
//! callers do not have to.
//!
//! To save round trips, `Sql::execute_for_each` handles many rows in one statement, and
//! `Sql::defer` sends a statement together with the next one.
//!
//! Only the code that appends stream chunks and a few statements (see `Sql::dialect`) are written
//! separately for each database.

pub mod failure;
pub(crate) mod filtered_scan;
mod ids;
pub(crate) mod locks;
pub(crate) mod pages;
pub mod postgres;
pub mod row;
pub mod sqlite;
pub(crate) mod statement;
mod transaction;
pub mod value;
mod writes;

use std::collections::HashSet;
use std::future::Future;
use std::pin::pin;

use futures_util::TryStreamExt;

pub use self::failure::SqlFailure;
use self::postgres::lease::ConnectionLease;
pub use self::row::{FromCell, Row};
use self::sqlite::{SqliteConnection, sql_error};
pub use self::transaction::ready;
pub(crate) use self::transaction::{
    ErasedOutput, ErasedTransaction, Execution, Transaction, TypedExecution, transaction,
};
pub use self::value::Value;
pub(crate) use self::value::values;
pub(crate) use self::writes::CombinedWrites;
use crate::StoreError;

/// The kind of database. It is needed for the few statements that differ between SQLite and
/// PostgreSQL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Sqlite,
    Postgres,
}

/// A connection for the duration of one store call. Writes run in a transaction.
#[derive(Clone, Copy)]
pub enum Sql<'a> {
    Sqlite(&'a SqliteConnection),
    Postgres(&'a ConnectionLease),
}

/// Decodes a row. This is a function pointer, so that the query code is compiled once for each
/// result type instead of once for each caller.
pub type RowDecoder<T> = fn(&mut Row<'_>) -> Result<T, SqlFailure>;

/// Receives a row, and returns whether to continue with the next row.
type RowVisitor<'a> = &'a mut (dyn FnMut(&mut Row<'_>) -> Result<bool, SqlFailure> + Send);

impl Sql<'_> {
    #[must_use]
    pub const fn dialect(&self) -> Dialect {
        match self {
            Self::Sqlite(_) => Dialect::Sqlite,
            Self::Postgres(_) => Dialect::Postgres,
        }
    }

    /// Runs a statement and returns the number of changed rows.
    pub async fn execute(&self, sql: &str, values: &[Value<'_>]) -> Result<usize, SqlFailure> {
        match self {
            Self::Sqlite(connection) => connection.execute(&statement::for_sqlite(sql), values),
            Self::Postgres(connection) => {
                let changed = connection
                    .execute(
                        &statement::for_postgres(sql),
                        &value::to_postgres_parameters(values),
                    )
                    .await?;
                Ok(usize::try_from(changed).unwrap_or(usize::MAX))
            }
        }
    }

    /// Runs a statement whose result is not needed. On PostgreSQL, the statement is sent together
    /// with the transaction's next statement or COMMIT. If it fails, that later call returns the
    /// error.
    pub async fn defer(&self, sql: &str, values: &[Value<'_>]) -> Result<(), SqlFailure> {
        match self {
            Self::Sqlite(_) => self.execute(sql, values).await.map(drop),
            Self::Postgres(connection) => {
                connection
                    .defer(
                        &statement::for_postgres(sql),
                        &value::to_postgres_parameters(values),
                    )
                    .await
            }
        }
    }

    /// Prepares a query in advance, so that queries that are sent together reach the server in
    /// order. A prepared query is sent as soon as its future is polled. An unprepared query first
    /// needs a round trip to prepare it, so a later query could overtake it.
    pub async fn prepare(&self, sql: &str) -> Result<(), SqlFailure> {
        match self {
            Self::Sqlite(_) => Ok(()),
            Self::Postgres(connection) => connection
                .parameter_types(&statement::for_postgres(sql))
                .await
                .map(drop),
        }
    }

    /// Like [`Self::execute_for_each`], but deferred like [`Self::defer`].
    pub async fn defer_each(&self, sql: &str, rows: &[Vec<Value<'_>>]) -> Result<(), SqlFailure> {
        match (self, rows) {
            (_, [row]) => self.defer(sql, row).await,
            (Self::Sqlite(_), _) | (_, []) => self.execute_for_each(sql, rows).await.map(drop),
            (Self::Postgres(connection), _) => {
                let (sql, columns) = to_multi_row_statement(connection, sql, rows).await?;
                connection
                    .defer(&sql, &value::to_postgres_parameters(&columns))
                    .await
            }
        }
    }

    /// Runs independent calls. On PostgreSQL, they are pipelined to save round trips.
    pub async fn pipelined<T>(
        &self,
        calls: Vec<impl Future<Output = Result<T, SqlFailure>>>,
    ) -> Result<Vec<T>, SqlFailure> {
        if self.dialect() == Dialect::Postgres {
            return futures_util::future::try_join_all(calls).await;
        }

        // On SQLite, run the calls one by one. The caller polls this future only once, so it must
        // not yield, and `try_join_all` may yield when it has many futures.
        let mut results = Vec::new();
        for call in calls {
            results.push(call.await?);
        }
        Ok(results)
    }

    /// Runs one or more statements that have no parameters.
    pub async fn execute_batch(&self, sql: &str) -> Result<(), SqlFailure> {
        match self {
            Self::Sqlite(connection) => {
                Ok(connection.lock().execute_batch(sql).map_err(sql_error)?)
            }
            Self::Postgres(connection) => connection.batch(sql).await,
        }
    }

    /// Passes each row of a query to `visit`, until `visit` returns `false`.
    async fn visit_rows(
        &self,
        sql: &str,
        values: &[Value<'_>],
        visit: RowVisitor<'_>,
    ) -> Result<(), SqlFailure> {
        match self {
            Self::Sqlite(connection) => {
                connection.visit_rows(&statement::for_sqlite(sql), values, visit)
            }
            Self::Postgres(connection) => {
                let rows = connection
                    .query(
                        &statement::for_postgres(sql),
                        &value::to_postgres_parameters(values),
                    )
                    .await?;
                visit_postgres(&rows, visit)
            }
        }
    }

    /// Passes all rows of a query to `visit`, with only one row in memory at a time. This does not
    /// work behind a connection pooler such as PgBouncer.
    pub(crate) async fn scan(
        &self,
        sql: &str,
        visit: &mut (dyn FnMut(&mut Row<'_>) -> Result<(), SqlFailure> + Send),
    ) -> Result<(), SqlFailure> {
        let Self::Postgres(connection) = self else {
            return self
                .visit_rows(sql, &[], &mut |row: &mut Row<'_>| visit(row).map(|()| true))
                .await;
        };

        let mut rows = pin!(connection.stream(sql).await?);
        while let Some(row) = rows.try_next().await? {
            visit(&mut Row::Postgres { row: &row, next: 0 })?;
        }
        Ok(())
    }

    /// Returns the name and lower-case type of each column of a table. The list is empty if the
    /// table does not exist.
    pub(crate) async fn columns(&self, table: &str) -> Result<Vec<(String, String)>, SqlFailure> {
        let query = match self.dialect() {
            Dialect::Sqlite => "SELECT name, lower(type) FROM pragma_table_info(?1) ORDER BY name",
            Dialect::Postgres => {
                "SELECT attname::text, atttypid::regtype::text FROM pg_attribute
                 WHERE attrelid = to_regclass(?1) AND attnum > 0 AND NOT attisdropped ORDER BY attname"
            }
        };
        self.many(query, &values![table], |row| Ok((row.take()?, row.take()?)))
            .await
    }

    /// Returns all rows of a query. Fails if any row cannot be decoded.
    pub async fn many<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        decode: RowDecoder<T>,
    ) -> Result<Vec<T>, SqlFailure> {
        let mut items = Vec::new();
        self.visit_rows(sql, values, &mut collecting_visitor(&mut items, decode))
            .await?;
        Ok(items)
    }

    /// Like [`Self::many`], but accepts a closure as the decoder. The code is compiled separately
    /// for each caller.
    pub async fn many_with<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        decode: impl Fn(&mut Row<'_>) -> Result<T, SqlFailure> + Send,
    ) -> Result<Vec<T>, SqlFailure> {
        let mut items = Vec::new();
        self.visit_rows(sql, values, &mut collecting_visitor(&mut items, decode))
            .await?;
        Ok(items)
    }

    /// Reads rows until their total size, measured by `row_bytes`, would exceed `bytes_max`. The
    /// first row is always included. On PostgreSQL, the statement itself must enforce the limit,
    /// because the server sends the complete result at once.
    pub async fn many_within_bytes<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        decode: RowDecoder<T>,
        row_bytes: fn(&T) -> usize,
        bytes_max: usize,
    ) -> Result<Vec<T>, SqlFailure> {
        let enforces_limit = self.dialect() == Dialect::Sqlite;
        let mut items = Vec::new();
        let mut bytes = 0;

        let mut collect_row = |row: &mut Row<'_>| {
            let item = decode(row)?;
            bytes += row_bytes(&item);
            let fits = !enforces_limit || items.is_empty() || bytes <= bytes_max;
            if fits {
                items.push(item);
            }
            Ok(fits)
        };

        self.visit_rows(sql, values, &mut collect_row).await?;
        Ok(items)
    }

    /// Returns the first row of a query, if there is one.
    pub async fn optional<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        decode: RowDecoder<T>,
    ) -> Result<Option<T>, SqlFailure> {
        let mut first = None;
        let mut collect_first_row = |row: &mut Row<'_>| {
            first.get_or_insert(decode(row)?);
            Ok(true)
        };
        self.visit_rows(sql, values, &mut collect_first_row).await?;
        Ok(first)
    }

    /// Returns the first row of a query. Fails with `NotFound` if there is none.
    pub async fn one<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        decode: RowDecoder<T>,
    ) -> Result<T, SqlFailure> {
        self.optional(sql, values, decode)
            .await?
            .ok_or(SqlFailure::Refused(StoreError::NotFound))
    }

    /// Like [`Self::one`], for a query that returns a single number.
    pub async fn count(&self, sql: &str, values: &[Value<'_>]) -> Result<u64, SqlFailure> {
        self.one(sql, values, |row| row.take()).await
    }

    /// Whether a query returns any row.
    pub async fn exists(&self, sql: &str, values: &[Value<'_>]) -> Result<bool, SqlFailure> {
        Ok(self.optional(sql, values, |_| Ok(())).await?.is_some())
    }

    /// Locks the rows of a query until the transaction ends. The locks are taken before the next
    /// statement runs. This does nothing in SQLite, which has a single writer.
    pub async fn lock(&self, sql: &str, values: &[Value<'_>]) -> Result<(), SqlFailure> {
        match self {
            Self::Sqlite(_) => Ok(()),
            Self::Postgres(_) => self.defer(sql, values).await,
        }
    }

    /// Runs an `INSERT … VALUES`, `UPDATE` or `DELETE` once for each entry of `rows`, in one round
    /// trip, and returns the number of changed rows. Two entries must not update or delete the same
    /// database row.
    pub async fn execute_for_each(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
    ) -> Result<usize, SqlFailure> {
        if let [row] = rows {
            self.execute(sql, row).await
        } else {
            self.execute_multi_row(sql, rows).await
        }
    }

    /// Like [`Self::execute_for_each`], but uses the multi-row form of the statement even for a
    /// single row.
    pub async fn execute_multi_row(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
    ) -> Result<usize, SqlFailure> {
        match (self, rows) {
            (_, []) => Ok(0),
            (Self::Sqlite(connection), _) => {
                connection.execute_for_each(&statement::for_sqlite(sql), rows)
            }
            (Self::Postgres(connection), _) => {
                let (sql, columns) = to_multi_row_statement(connection, sql, rows).await?;
                let changed = connection
                    .execute(&sql, &value::to_postgres_parameters(&columns))
                    .await?;
                Ok(usize::try_from(changed).unwrap_or(usize::MAX))
            }
        }
    }

    /// Runs an `INSERT … ON CONFLICT … DO NOTHING` for each row, and returns whether each row was
    /// inserted. The first value of a row must be its id. On SQLite, `RETURNING` takes 50% longer,
    /// so the answer comes from the number of changed rows instead.
    pub async fn insert_each_if_new(
        &self,
        insert: &str,
        rows: &[Vec<Value<'_>>],
    ) -> Result<Vec<bool>, SqlFailure> {
        if let Self::Sqlite(connection) = self {
            let insert = statement::for_sqlite(insert);
            return rows
                .iter()
                .map(|row| Ok(connection.execute(&insert, row)? > 0))
                .collect();
        }

        let decode = |row: &mut Row<'_>| row.take::<[u8; 16]>();
        let inserted_ids = self
            .query_for_each(&format!("{insert} RETURNING id"), rows, decode)
            .await?;
        let inserted_ids: HashSet<[u8; 16]> = inserted_ids.into_iter().collect();
        Ok(rows
            .iter()
            .map(|row| matches!(row.first(), Some(Value::Id(id)) if inserted_ids.contains(id)))
            .collect())
    }

    /// Like [`Self::execute_for_each`], but reads the rows produced by `RETURNING`, or by a
    /// `SELECT`.
    pub async fn query_for_each<T: Send>(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
        decode: RowDecoder<T>,
    ) -> Result<Vec<T>, SqlFailure> {
        let mut items = Vec::new();
        self.visit_each(sql, rows, &mut collecting_visitor(&mut items, decode))
            .await?;
        Ok(items)
    }

    async fn visit_each(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
        visit: RowVisitor<'_>,
    ) -> Result<(), SqlFailure> {
        match (self, rows) {
            (_, []) => Ok(()),
            (_, [row]) => self.visit_rows(sql, row, visit).await,
            (Self::Sqlite(connection), _) => {
                let sql = statement::for_sqlite(sql);
                rows.iter()
                    .try_for_each(|row| connection.visit_rows(&sql, row, visit))
            }
            (Self::Postgres(connection), _) => {
                let (sql, columns) = to_multi_row_statement(connection, sql, rows).await?;
                visit_postgres(
                    &connection
                        .query(&sql, &value::to_postgres_parameters(&columns))
                        .await?,
                    visit,
                )
            }
        }
    }
}

/// Returns a visitor that decodes every row and adds it to `items`.
fn collecting_visitor<T>(
    items: &mut Vec<T>,
    decode: impl Fn(&mut Row<'_>) -> Result<T, SqlFailure>,
) -> impl FnMut(&mut Row<'_>) -> Result<bool, SqlFailure> {
    move |row| {
        items.push(decode(row)?);
        Ok(true)
    }
}

fn visit_postgres(rows: &[tokio_postgres::Row], visit: RowVisitor<'_>) -> Result<(), SqlFailure> {
    for row in rows {
        if !visit(&mut Row::Postgres { row, next: 0 })? {
            break;
        }
    }
    Ok(())
}

/// Rewrites a single-row statement so that it handles many rows. Also regroups the values of `rows`
/// into one list for each column. The column types come from the single-row statement.
async fn to_multi_row_statement<'a>(
    connection: &ConnectionLease,
    sql: &str,
    rows: &'a [Vec<Value<'a>>],
) -> Result<(std::sync::Arc<str>, Vec<Value<'a>>), SqlFailure> {
    let types = connection
        .parameter_types(&statement::for_postgres(sql))
        .await?;
    let columns = (0..types.len())
        .map(|column| Value::Column(rows, column))
        .collect();
    Ok((statement::for_many_rows(sql, &types), columns))
}
