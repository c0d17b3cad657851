//! Fills a page from a query whose rows are filtered again in Rust.
//!
//! Callers treat a short page as the end of a list. The query is therefore repeated from its last
//! row until enough rows have passed the filter, or no rows are left.

use super::{Row, Sql, SqlFailure, Value};

/// The minimum number of rows that one query fetches. With smaller batches, many queries would be
/// needed when the filter rejects many rows.
const BATCH_ROWS_MIN: usize = 32;
/// The largest batch. PostgreSQL sends a whole result at once, and rows may contain documents.
const BATCH_ROWS_MAX: usize = 250;

/// A query that is ordered by its first column, which is an id.
pub struct FilteredScan<'a> {
    pub query: &'a str,
    pub parameters: Vec<Value<'static>>,
    /// The index of the cursor in `parameters`. The cursor is an id, and the query returns the rows
    /// after it. The following parameter must be the query's `LIMIT`, which the scan sets.
    pub cursor_index: usize,
}

impl FilteredScan<'_> {
    /// Returns the first `count` rows that `accept` turns into an item. `accept` receives each
    /// row's id, and reads the remaining columns.
    pub async fn take<T: Send>(
        mut self,
        sql: &Sql<'_>,
        count: usize,
        accept: impl Fn([u8; 16], &mut Row<'_>) -> Result<Option<T>, SqlFailure> + Send + Sync,
    ) -> Result<Vec<T>, SqlFailure> {
        let read_row = |row: &mut Row<'_>| {
            let id: [u8; 16] = row.take()?;
            Ok((id, accept(id, row)?))
        };

        let mut items = Vec::new();
        let mut batch_rows = count.clamp(BATCH_ROWS_MIN, BATCH_ROWS_MAX);
        while items.len() < count {
            self.parameters[self.cursor_index + 1] = batch_rows.into();
            let rows = sql
                .many_with(self.query, &self.parameters, &read_row)
                .await?;

            let is_last_batch = rows.len() < batch_rows;
            for (id, item) in rows {
                self.parameters[self.cursor_index] = id.into();
                items.extend(item);
            }
            if is_last_batch {
                break;
            }

            // Double the batch size, so that fewer queries are needed if the filter rejects many
            // rows.
            batch_rows = (batch_rows * 2).min(BATCH_ROWS_MAX);
        }

        items.truncate(count);
        Ok(items)
    }
}
