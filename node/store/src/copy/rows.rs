//! Copies the rows of one table from one database to another, with only one batch in memory at a
//! time.

use std::pin::pin;

use futures_util::TryStreamExt;

use crate::sql::pages::placeholders;
use crate::sql::row::Cell;
use crate::sql::sqlite::sql_error;
use crate::sql::{Row, Sql, SqlFailure, Value};

const BATCH_BYTES: usize = 2 * 1024 * 1024;

/// Buffers rows and inserts them into the target in batches.
struct InsertBuffer<'a> {
    target: &'a Sql<'a>,
    insert: String,
    types: Vec<String>,
    rows: Vec<Vec<Value<'static>>>,
    bytes: usize,
    written: u64,
    progress: &'a dyn Fn(u64),
}

impl InsertBuffer<'_> {
    async fn add(&mut self, mut row: Row<'_>) -> Result<(), SqlFailure> {
        let mut values = Vec::with_capacity(self.types.len());
        for kind in &self.types {
            let cell = row.cell()?;
            self.bytes += size_of::<Value<'_>>() + cell.bytes().len();
            values.push(match (cell, kind.as_str()) {
                (Cell::Int(_), "boolean") => Value::Bool(cell.get()?),
                (Cell::Bytes(_), "text") => Value::from(cell.get::<String>()?),
                _ => cell.to_value(),
            });
        }

        self.rows.push(values);
        if self.bytes >= BATCH_BYTES {
            self.flush().await
        } else {
            Ok(())
        }
    }

    async fn flush(&mut self) -> Result<(), SqlFailure> {
        if self.rows.is_empty() {
            return Ok(());
        }
        self.written += self
            .target
            .execute_for_each(&self.insert, &self.rows)
            .await? as u64;
        self.rows.clear();
        self.bytes = 0;
        (self.progress)(self.written);
        Ok(())
    }
}

pub async fn copy(
    source: &Sql<'_>,
    target: &Sql<'_>,
    table: &str,
    progress: &dyn Fn(u64),
) -> Result<(), SqlFailure> {
    let (names, types): (Vec<_>, Vec<_>) = target.columns(table).await?.into_iter().unzip();
    let names = names.join(", ");
    let select = format!("SELECT {names} FROM {table}");
    let insert = format!(
        "INSERT INTO {table} ({names}) VALUES ({})",
        placeholders(&names)
    );
    let mut batch = InsertBuffer {
        target,
        insert,
        types,
        rows: Vec::new(),
        bytes: 0,
        written: 0,
        progress,
    };

    match source {
        Sql::Sqlite(database) => {
            let connection = database.lock();
            let mut statement = connection.prepare(&select).map_err(sql_error)?;
            let mut rows = statement.query([]).map_err(sql_error)?;
            while let Some(row) = rows.next().map_err(sql_error)? {
                batch.add(Row::Sqlite { row, next: 0 }).await?;
            }
        }
        Sql::Postgres(connection) => {
            let mut rows = pin!(connection.stream(&select).await?);
            while let Some(row) = rows.try_next().await? {
                batch.add(Row::Postgres { row: &row, next: 0 }).await?;
            }
        }
    }

    batch.flush().await
}
