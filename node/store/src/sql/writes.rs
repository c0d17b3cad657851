//! Writes to several tables that PostgreSQL gets as one statement.

use super::{Decode, Failure, Sql, Value, Visit, collecting, for_rows, statement, value, visit_postgres};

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

    pub async fn run(&self, sql: &Sql<'_>) -> Result<(), Failure> {
        self.visit_with(sql, "SELECT 1", &mut |_| Ok(false)).await
    }

    /// Runs the writes together with a query for one row, without parameters. `None` if there is nothing to write.
    pub async fn run_with<T: Send>(
        &self,
        sql: &Sql<'_>,
        query: &str,
        read: Decode<T>,
    ) -> Result<Option<T>, Failure> {
        let mut found = Vec::new();
        self.visit_with(sql, query, &mut collecting(&mut found, read)).await?;
        Ok(found.pop())
    }

    async fn visit_with(&self, sql: &Sql<'_>, query: &str, visit: Visit<'_>) -> Result<(), Failure> {
        if self.statements.is_empty() {
            return Ok(());
        }
        let Sql::Postgres(connection) = sql else {
            for (statement, rows) in &self.statements {
                sql.each(statement, rows).await?;
            }
            return sql.visit(query, &[], visit).await;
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
        visit_postgres(&connection.query(&combined, &value::borrowed(&values)).await?, visit)
    }
}
