//! Combines writes to several tables into one PostgreSQL statement, which saves round trips.

use super::postgres::lease::ConnectionLease;
use super::{
    RowDecoder, Sql, SqlFailure, Value, collecting_visitor, statement, to_multi_row_statement,
    value, visit_postgres,
};
use crate::StoreError;

/// A list of statements, each with its rows of parameters. PostgreSQL runs them all at once. A
/// statement must therefore not read data that another statement writes, and no database row may be
/// changed twice.
#[derive(Default)]
pub struct CombinedWrites<'a> {
    statements: Vec<(&'static str, Vec<Vec<Value<'a>>>)>,
}

impl<'a> CombinedWrites<'a> {
    /// Adds a statement, with the same arguments as [`Sql::execute_for_each`]. SQLite runs the
    /// statements in the order in which they were added.
    pub fn add(&mut self, statement: &'static str, rows: impl IntoIterator<Item = Vec<Value<'a>>>) {
        let rows: Vec<_> = rows.into_iter().collect();
        if !rows.is_empty() {
            self.statements.push((statement, rows));
        }
    }

    /// Defers the writes, as [`Sql::defer`] does.
    pub async fn run(&self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        self.run_if(sql, None).await
    }

    /// Like [`Self::run`], but the transaction fails with `Conflict` unless a condition is true.
    /// `required` is the SQL condition and the value of its parameter `?1`.
    pub async fn run_if(
        &self,
        sql: &Sql<'_>,
        required: Option<(&str, i64)>,
    ) -> Result<(), SqlFailure> {
        if self.statements.is_empty() {
            return Ok(());
        }

        let Sql::Postgres(connection) = sql else {
            self.run_each(sql).await?;
            let Some((condition, value)) = required else {
                return Ok(());
            };

            let is_met = sql
                .exists(&format!("SELECT 1 WHERE {condition}"), &[value.into()])
                .await?;
            return if is_met {
                Ok(())
            } else {
                Err(StoreError::Conflict.into())
            };
        };

        let (with_clause, mut values) = self.combined(connection).await?;
        let check = required.map_or("1".into(), |(condition, _)| {
            format!(
                "muster_require({})",
                statement::renumbered(&statement::for_postgres(condition), values.len())
            )
        });

        values.extend(required.map(|(_, value)| Value::from(value)));
        connection
            .defer(
                &format!("{with_clause} SELECT {check}"),
                &value::to_postgres_parameters(&values),
            )
            .await
    }

    /// Runs the writes together with a query that has no parameters and returns one row. Returns
    /// `None` without running the query if there is nothing to write.
    pub async fn run_with<T: Send>(
        &self,
        sql: &Sql<'_>,
        query: &str,
        read: RowDecoder<T>,
    ) -> Result<Option<T>, SqlFailure> {
        if self.statements.is_empty() {
            return Ok(None);
        }
        let Sql::Postgres(connection) = sql else {
            self.run_each(sql).await?;
            return sql.optional(query, &[], read).await;
        };

        let (with_clause, values) = self.combined(connection).await?;
        let query = statement::for_postgres(query);
        let rows = connection
            .query(
                &format!("{with_clause} {query}"),
                &value::to_postgres_parameters(&values),
            )
            .await?;
        let mut found = Vec::new();
        visit_postgres(&rows, &mut collecting_visitor(&mut found, read))?;
        Ok(found.pop())
    }

    async fn run_each(&self, sql: &Sql<'_>) -> Result<(), SqlFailure> {
        for (statement, rows) in &self.statements {
            sql.execute_for_each(statement, rows).await?;
        }
        Ok(())
    }

    /// Returns the statements as one `WITH` clause, together with its parameters.
    async fn combined(
        &self,
        connection: &ConnectionLease,
    ) -> Result<(String, Vec<Value<'_>>), SqlFailure> {
        // Either all statements use the multi-row form or none does. Mixing the forms would produce
        // many different SQL texts, and the connection would have to prepare each text separately.
        let is_multi_row = self.statements.iter().any(|(_, rows)| rows.len() > 1);
        let mut parts = Vec::new();
        let mut values = Vec::new();
        for (statement, rows) in &self.statements {
            let (text, own_values) = if is_multi_row {
                to_multi_row_statement(connection, statement, rows).await?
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
