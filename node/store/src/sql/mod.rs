//! The database port: statements with typed values and rows, so that each transaction is written
//! once.
//!
//! Statements use PostgreSQL syntax with `?1` for the first value, and each driver adapts them
//! ([`statement`]). SQLite has a single writer, so `Sql::lock` and `FOR UPDATE` cost nothing there.
//! Its futures are ready at once, which lets the writer thread poll them once within a group
//! commit. PostgreSQL's tickets and retries stay below this port. `Sql::each` handles many rows in
//! one round trip, and `Sql::defer` takes no round trip of its own.
//!
//! Only the chunk append paths, which have nothing in common, and a few statements (`Sql::dialect`)
//! exist twice.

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
use muster_actors::ports::store::StoreError;

pub use self::failure::Failure;
use self::postgres::lease::Lease;
pub use self::row::{Column, Row};
use self::sqlite::{Embedded, sql_error};
pub use self::transaction::ready;
pub(crate) use self::transaction::{
    Execution, Output, Statements, Transaction, Typed, transaction,
};
pub use self::value::Value;
pub(crate) use self::value::values;
pub(crate) use self::writes::Writes;

/// Selects the text of the few statements that differ between the databases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    Sqlite,
    Postgres,
}

/// A connection for the duration of one store call. Writes run in a transaction.
#[derive(Clone, Copy)]
pub enum Sql<'a> {
    Sqlite(&'a Embedded),
    Postgres(&'a Lease),
}

/// Decodes a row. A plain function, so that a query is compiled once for each type of result, not
/// for each caller.
pub type Decode<T> = fn(&mut Row<'_>) -> Result<T, Failure>;

/// Takes a row, and says whether the next one is wanted.
type Visit<'a> = &'a mut (dyn FnMut(&mut Row<'_>) -> Result<bool, Failure> + Send);

impl Sql<'_> {
    #[must_use]
    pub const fn dialect(&self) -> Dialect {
        match self {
            Self::Sqlite(_) => Dialect::Sqlite,
            Self::Postgres(_) => Dialect::Postgres,
        }
    }

    /// Runs a statement; returns the number of changed rows.
    pub async fn execute(&self, sql: &str, values: &[Value<'_>]) -> Result<usize, Failure> {
        match self {
            Self::Sqlite(connection) => connection.execute(&statement::for_sqlite(sql), values),
            Self::Postgres(connection) => {
                let changed = connection
                    .execute(&statement::for_postgres(sql), &value::borrowed(values))
                    .await?;
                Ok(usize::try_from(changed).unwrap_or(usize::MAX))
            }
        }
    }

    /// Runs a statement whose result is not needed. PostgreSQL gets it together with the
    /// transaction's next statement or its COMMIT, and that one fails if this one does.
    pub async fn defer(&self, sql: &str, values: &[Value<'_>]) -> Result<(), Failure> {
        match self {
            Self::Sqlite(_) => self.execute(sql, values).await.map(drop),
            Self::Postgres(connection) => {
                connection
                    .defer(&statement::for_postgres(sql), &value::borrowed(values))
                    .await
            }
        }
    }

    /// Makes sure that a query is sent as soon as it is polled, so that no query which is pipelined
    /// after it overtakes it.
    pub async fn prepare(&self, sql: &str) -> Result<(), Failure> {
        match self {
            Self::Sqlite(_) => Ok(()),
            Self::Postgres(connection) => connection
                .types(&statement::for_postgres(sql))
                .await
                .map(drop),
        }
    }

    /// Like [`Self::each`], and deferred like [`Self::defer`].
    pub async fn defer_each(&self, sql: &str, rows: &[Vec<Value<'_>>]) -> Result<(), Failure> {
        match (self, rows) {
            (_, [row]) => self.defer(sql, row).await,
            (Self::Sqlite(_), _) | (_, []) => self.each(sql, rows).await.map(drop),
            (Self::Postgres(connection), _) => {
                let (sql, columns) = for_rows(connection, sql, rows).await?;
                connection.defer(&sql, &value::borrowed(&columns)).await
            }
        }
    }

    /// Runs independent calls, which share their round trips to PostgreSQL.
    pub async fn pipelined<T>(
        &self,
        calls: Vec<impl Future<Output = Result<T, Failure>>>,
    ) -> Result<Vec<T>, Failure> {
        if self.dialect() == Dialect::Postgres {
            return futures_util::future::try_join_all(calls).await;
        }
        // A join of many may yield, and SQLite's calls are polled only once.
        let mut results = Vec::new();
        for call in calls {
            results.push(call.await?);
        }
        Ok(results)
    }

    /// Runs statements without values.
    pub async fn batch(&self, sql: &str) -> Result<(), Failure> {
        match self {
            Self::Sqlite(connection) => {
                Ok(connection.lock().execute_batch(sql).map_err(sql_error)?)
            }
            Self::Postgres(connection) => connection.batch(sql).await,
        }
    }

    /// Shows a query's rows to `visit`, as long as it wants more.
    async fn visit(
        &self,
        sql: &str,
        values: &[Value<'_>],
        visit: Visit<'_>,
    ) -> Result<(), Failure> {
        match self {
            Self::Sqlite(connection) => {
                connection.visit(&statement::for_sqlite(sql), values, visit)
            }
            Self::Postgres(connection) => {
                let rows = connection
                    .query(&statement::for_postgres(sql), &value::borrowed(values))
                    .await?;
                visit_postgres(&rows, visit)
            }
        }
    }

    /// Shows all rows of a query to `visit`, with one in memory at a time. It does not work behind
    /// a pooler.
    pub(crate) async fn scan(
        &self,
        sql: &str,
        visit: &mut (dyn FnMut(&mut Row<'_>) -> Result<(), Failure> + Send),
    ) -> Result<(), Failure> {
        let Self::Postgres(connection) = self else {
            return self
                .visit(sql, &[], &mut |row: &mut Row<'_>| visit(row).map(|()| true))
                .await;
        };
        let mut rows = pin!(connection.stream(sql).await?);
        while let Some(row) = rows.try_next().await? {
            visit(&mut Row::Postgres { row: &row, next: 0 })?;
        }
        Ok(())
    }

    /// A table's columns, each with its type in lower case; none if there is no such table.
    pub(crate) async fn columns(&self, table: &str) -> Result<Vec<(String, String)>, Failure> {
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

    /// All rows of a query. Fails if any row cannot be decoded.
    pub async fn many<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        read: Decode<T>,
    ) -> Result<Vec<T>, Failure> {
        let mut found = Vec::new();
        self.visit(sql, values, &mut collecting(&mut found, read))
            .await?;
        Ok(found)
    }

    /// Like [`Self::many`], for a decoder that captures something. It is compiled for each caller.
    pub async fn many_with<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        read: impl Fn(&mut Row<'_>) -> Result<T, Failure> + Send,
    ) -> Result<Vec<T>, Failure> {
        let mut found = Vec::new();
        self.visit(sql, values, &mut collecting(&mut found, read))
            .await?;
        Ok(found)
    }

    /// Reads rows up to a byte budget, measured by `weight`, but at least one. PostgreSQL sends the
    /// whole result, so its statement must limit the bytes itself.
    pub async fn within<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        read: Decode<T>,
        weight: fn(&T) -> usize,
        bytes_max: usize,
    ) -> Result<Vec<T>, Failure> {
        let is_limited = self.dialect() == Dialect::Sqlite;
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut keep = |row: &mut Row<'_>| {
            let item = read(row)?;
            bytes += weight(&item);
            let is_wanted = !is_limited || found.is_empty() || bytes <= bytes_max;
            if is_wanted {
                found.push(item);
            }
            Ok(is_wanted)
        };
        self.visit(sql, values, &mut keep).await?;
        Ok(found)
    }

    /// The first row of a query, if there is one.
    pub async fn optional<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        read: Decode<T>,
    ) -> Result<Option<T>, Failure> {
        let mut first = None;
        let mut keep = |row: &mut Row<'_>| {
            first.get_or_insert(read(row)?);
            Ok(true)
        };
        self.visit(sql, values, &mut keep).await?;
        Ok(first)
    }

    /// The first row of a query; `NotFound` if there is none.
    pub async fn one<T: Send>(
        &self,
        sql: &str,
        values: &[Value<'_>],
        read: Decode<T>,
    ) -> Result<T, Failure> {
        self.optional(sql, values, read)
            .await?
            .ok_or(Failure::Refused(StoreError::NotFound))
    }

    /// Like [`Self::one`], for a query that returns a single number.
    pub async fn count(&self, sql: &str, values: &[Value<'_>]) -> Result<u64, Failure> {
        self.one(sql, values, |row| row.take()).await
    }

    /// Whether a query returns any row.
    pub async fn exists(&self, sql: &str, values: &[Value<'_>]) -> Result<bool, Failure> {
        Ok(self.optional(sql, values, |_| Ok(())).await?.is_some())
    }

    /// Locks the rows of a query before the next statement runs, and until the transaction ends. A
    /// no-op in SQLite, which has a single writer.
    pub async fn lock(&self, sql: &str, values: &[Value<'_>]) -> Result<(), Failure> {
        match self {
            Self::Sqlite(_) => Ok(()),
            Self::Postgres(_) => self.defer(sql, values).await,
        }
    }

    /// Runs an `INSERT … VALUES`, `UPDATE` or `DELETE` for each row of values in one round trip,
    /// and returns the number of changed rows. Except for inserts, no two may target the same row.
    pub async fn each(&self, sql: &str, rows: &[Vec<Value<'_>>]) -> Result<usize, Failure> {
        if let [row] = rows {
            self.execute(sql, row).await
        } else {
            self.each_of_list(sql, rows).await
        }
    }

    /// Like [`Self::each`], with the statement for many rows even if there is one.
    pub async fn each_of_list(&self, sql: &str, rows: &[Vec<Value<'_>>]) -> Result<usize, Failure> {
        match (self, rows) {
            (_, []) => Ok(0),
            (Self::Sqlite(connection), _) => connection.each(&statement::for_sqlite(sql), rows),
            (Self::Postgres(connection), _) => {
                let (sql, columns) = for_rows(connection, sql, rows).await?;
                let changed = connection.execute(&sql, &value::borrowed(&columns)).await?;
                Ok(usize::try_from(changed).unwrap_or(usize::MAX))
            }
        }
    }

    /// Runs an `INSERT … ON CONFLICT … DO NOTHING` for each row, whose first value is its id, and
    /// returns whether each was inserted. SQLite uses the change count, because `RETURNING` needs a
    /// statement journal and takes 50% longer.
    pub async fn each_new(
        &self,
        insert: &str,
        rows: &[Vec<Value<'_>>],
    ) -> Result<Vec<bool>, Failure> {
        if let Self::Sqlite(connection) = self {
            let insert = statement::for_sqlite(insert);
            return rows
                .iter()
                .map(|row| Ok(connection.execute(&insert, row)? > 0))
                .collect();
        }

        let read = |row: &mut Row<'_>| row.take::<[u8; 16]>();
        let new = self
            .each_returning(&format!("{insert} RETURNING id"), rows, read)
            .await?;
        let new: HashSet<[u8; 16]> = new.into_iter().collect();
        Ok(rows
            .iter()
            .map(|row| matches!(row.first(), Some(Value::Id(id)) if new.contains(id)))
            .collect())
    }

    /// Like [`Self::each`], but reads the rows produced by `RETURNING`, or by a `SELECT`.
    pub async fn each_returning<T: Send>(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
        read: Decode<T>,
    ) -> Result<Vec<T>, Failure> {
        let mut found = Vec::new();
        self.visit_each(sql, rows, &mut collecting(&mut found, read))
            .await?;
        Ok(found)
    }

    async fn visit_each(
        &self,
        sql: &str,
        rows: &[Vec<Value<'_>>],
        visit: Visit<'_>,
    ) -> Result<(), Failure> {
        match (self, rows) {
            (_, []) => Ok(()),
            (_, [row]) => self.visit(sql, row, visit).await,
            (Self::Sqlite(connection), _) => {
                let sql = statement::for_sqlite(sql);
                rows.iter()
                    .try_for_each(|row| connection.visit(&sql, row, visit))
            }
            (Self::Postgres(connection), _) => {
                let (sql, columns) = for_rows(connection, sql, rows).await?;
                visit_postgres(
                    &connection.query(&sql, &value::borrowed(&columns)).await?,
                    visit,
                )
            }
        }
    }
}

/// A visitor that adds every row to `found`.
fn collecting<T>(
    found: &mut Vec<T>,
    read: impl Fn(&mut Row<'_>) -> Result<T, Failure>,
) -> impl FnMut(&mut Row<'_>) -> Result<bool, Failure> {
    move |row| {
        found.push(read(row)?);
        Ok(true)
    }
}

fn visit_postgres(rows: &[tokio_postgres::Row], visit: Visit<'_>) -> Result<(), Failure> {
    for row in rows {
        if !visit(&mut Row::Postgres { row, next: 0 })? {
            break;
        }
    }
    Ok(())
}

/// Rewrites a single-row statement for many rows and transposes the values into columns. The column
/// types come from the single-row statement.
async fn for_rows<'a>(
    connection: &Lease,
    sql: &str,
    rows: &'a [Vec<Value<'a>>],
) -> Result<(std::sync::Arc<str>, Vec<Value<'a>>), Failure> {
    let types = connection.types(&statement::for_postgres(sql)).await?;
    let columns = (0..types.len())
        .map(|column| Value::Column(rows, column))
        .collect();
    Ok((statement::for_rows(sql, &types), columns))
}
