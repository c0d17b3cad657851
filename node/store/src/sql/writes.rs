//! Writes to several tables that PostgreSQL gets as one statement.

use muster_actors::ports::store::StoreError;

use super::postgres::lease::Lease;
use super::{Decode, Failure, Sql, Value, collecting, for_rows, statement, value, visit_postgres};

/// Statements with their rows. None may read what another writes, and no two rows may change the
/// same stored row.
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

    /// Defers the writes, as [`Sql::defer`] does.
    pub async fn run(&self, sql: &Sql<'_>) -> Result<(), Failure> {
        self.run_if(sql, None).await
    }

    /// Like [`Self::run`]. The transaction fails with `Conflict` unless the condition holds, which
    /// may use the value as `?1`.
    pub async fn run_if(
        &self,
        sql: &Sql<'_>,
        required: Option<(&str, i64)>,
    ) -> Result<(), Failure> {
        if self.statements.is_empty() {
            return Ok(());
        }

        let Sql::Postgres(connection) = sql else {
            self.run_each(sql).await?;
            return match required {
                Some((condition, value))
                    if !sql
                        .exists(&format!("SELECT 1 WHERE {condition}"), &[value.into()])
                        .await? =>
                {
                    Err(StoreError::Conflict.into())
                }
                _ => Ok(()),
            };
        };

        let (with, mut values) = self.combined(connection).await?;
        let check = required.map_or("1".into(), |(condition, _)| {
            format!(
                "muster_require({})",
                statement::renumbered(&statement::for_postgres(condition), values.len())
            )
        });

        values.extend(required.map(|(_, value)| Value::from(value)));
        connection
            .defer(&format!("{with} SELECT {check}"), &value::borrowed(&values))
            .await
    }

    /// Runs the writes together with a query for one row, without parameters. `None` if there is
    /// nothing to write.
    pub async fn run_with<T: Send>(
        &self,
        sql: &Sql<'_>,
        query: &str,
        read: Decode<T>,
    ) -> Result<Option<T>, Failure> {
        if self.statements.is_empty() {
            return Ok(None);
        }
        let Sql::Postgres(connection) = sql else {
            self.run_each(sql).await?;
            return sql.optional(query, &[], read).await;
        };

        let (with, values) = self.combined(connection).await?;
        let rows = connection
            .query(&format!("{with} {query}"), &value::borrowed(&values))
            .await?;
        let mut found = Vec::new();
        visit_postgres(&rows, &mut collecting(&mut found, read))?;
        Ok(found.pop())
    }

    async fn run_each(&self, sql: &Sql<'_>) -> Result<(), Failure> {
        for (statement, rows) in &self.statements {
            sql.each(statement, rows).await?;
        }
        Ok(())
    }

    /// The statements as a `WITH` clause, and its values.
    async fn combined(&self, connection: &Lease) -> Result<(String, Vec<Value<'_>>), Failure> {
        // One form for all, because each combination is a statement that the connection keeps
        // prepared.
        let has_lists = self.statements.iter().any(|(_, rows)| rows.len() > 1);
        let mut parts = Vec::new();
        let mut values = Vec::new();
        for (statement, rows) in &self.statements {
            let (text, own_values) = if has_lists {
                for_rows(connection, statement, rows).await?
            } else {
                (statement::for_postgres(statement), rows.concat())
            };
            parts.push(format!(
                "write{} AS ({})",
                parts.len(),
                statement::renumbered(&text, values.len())
            ));
            values.extend(own_values);
        }

        Ok((format!("WITH {}", parts.join(", ")), values))
    }
}
