//! Writes to several tables that PostgreSQL gets as one statement.

use super::{Failure, Sql, Value, for_rows, statement, value};

/// Statements with their rows. None may read what another writes, and no two rows may change the same stored row.
#[derive(Default)]
pub struct Writes<'a> {
    statements: Vec<(&'static str, Vec<Vec<Value<'a>>>)>,
}

impl<'a> Writes<'a> {
    /// Adds a statement as for [`Sql::each`]. SQLite runs them in this order.
    pub fn add(&mut self, statement: &'static str, rows: impl IntoIterator<Item = Vec<Value<'a>>>) {
        let rows: Vec<_> = rows.into_iter().collect();
        if !rows.is_empty() {
            self.statements.push((statement, rows));
        }
    }

    /// Runs the writes together with a query that has no parameters. Returns whether that found a row; `false` if there
    /// is nothing to write.
    pub async fn run_with(&self, sql: &Sql<'_>, query: &str) -> Result<bool, Failure> {
        if self.statements.is_empty() {
            return Ok(false);
        }
        let Sql::Postgres(connection) = sql else {
            for (statement, rows) in &self.statements {
                sql.each(statement, rows).await?;
            }
            return sql.exists(query, &[]).await;
        };
        // One form for all, because each combination is a statement that the connection keeps prepared.
        let has_lists = self.statements.iter().any(|(_, rows)| rows.len() > 1);
        let mut parts = Vec::new();
        let mut values = Vec::new();
        for (statement, rows) in &self.statements {
            let (text, own_values) = if has_lists {
                for_rows(connection, statement, rows).await?
            } else {
                (statement::for_postgres(statement), rows.concat())
            };
            parts.push(format!("write{} AS ({})", parts.len(), statement::renumbered(&text, values.len())));
            values.extend(own_values);
        }
        let combined = format!("WITH {} {query}", parts.join(", "));
        Ok(!connection.query(&combined, &value::borrowed(&values)).await?.is_empty())
    }
}
