//! Runs statements through a transaction-mode connection pooler, such as PgBouncer, which may give
//! each transaction a different server connection.
//!
//! Session state does not outlive a transaction there. Every store call therefore runs in a
//! transaction that first applies the session settings, and uses only unnamed statements. This
//! works with any version of PgBouncer, but the server has to plan each statement every time.

use std::sync::Arc;

use muster_platform::cache::Cache;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row, Statement};

use super::parameters::Parameter;
use super::witness::{SERVER_START_TIME, ServerName};

/// The capacity of the cache of parameter types. It exceeds the number of statements in the store.
const STATEMENTS_MAX: usize = 4_096;

pub(super) struct Pooler {
    settings: String,
    types: Cache<String, Arc<[Type]>>,
}

impl Pooler {
    pub fn new(settings: String) -> Self {
        Self {
            settings,
            types: Cache::new(STATEMENTS_MAX),
        }
    }

    /// Inserts the session settings after BEGIN. Returns `None` if `statements` does not start with
    /// BEGIN.
    ///
    /// A pooler can switch to another server without closing the node's connections. To detect
    /// that, the settings include a check that divides by zero on any server other than `server`.
    /// The error aborts the transaction, including the statements that have already been sent after
    /// BEGIN.
    pub fn with_settings(&self, statements: &str, server: Option<&ServerName>) -> Option<String> {
        let rest = statements.strip_prefix("BEGIN")?;
        let server_check = server.map_or_else(String::new, |ServerName { started_at, .. }| {
            let started_at = started_at.replace('\'', "");
            format!(" UNION ALL SELECT (1 / ({SERVER_START_TIME} = '{started_at}')::int)::text")
        });
        Some(format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; {}{server_check}{rest}",
            self.settings
        ))
    }

    /// Returns the types of a statement's parameters. On a cache miss, this prepares a temporary
    /// statement, which is closed within the same transaction.
    pub async fn types(&self, client: &Client, sql: &str) -> Result<Arc<[Type]>, Error> {
        if let Some(types) = self.types.get(sql) {
            return Ok(types);
        }
        let types: Arc<[Type]> = client.prepare(sql).await?.params().into();
        self.types.insert(sql.to_owned(), types.clone());
        Ok(types)
    }
}

/// A statement that can be run with a single request to the server.
pub(super) enum PreparedStatement {
    Named(Statement),
    Unnamed(String, Arc<[Type]>),
}

impl PreparedStatement {
    pub fn types(&self) -> &[Type] {
        match self {
            Self::Named(statement) => statement.params(),
            Self::Unnamed(_, types) => types,
        }
    }

    pub async fn query(
        &self,
        client: &Client,
        parameters: &[Parameter<'_>],
    ) -> Result<Vec<Row>, Error> {
        match self {
            Self::Named(statement) => client.query(statement, parameters).await,
            Self::Unnamed(sql, _) => client.query_typed(sql, &self.with_types(parameters)).await,
        }
    }

    pub async fn execute(
        &self,
        client: &Client,
        parameters: &[Parameter<'_>],
    ) -> Result<u64, Error> {
        match self {
            Self::Named(statement) => client.execute(statement, parameters).await,
            Self::Unnamed(sql, _) => {
                client
                    .execute_typed(sql, &self.with_types(parameters))
                    .await
            }
        }
    }

    fn with_types<'a>(&self, parameters: &[Parameter<'a>]) -> Vec<(Parameter<'a>, Type)> {
        parameters
            .iter()
            .copied()
            .zip(self.types().iter().cloned())
            .collect()
    }
}
