//! Statements behind a pooler in transaction mode, where each transaction may get another server
//! connection.
//!
//! Nothing may outlive a transaction there. So every call is one, it begins with its settings, and
//! its statements are unnamed. That works with any version of PgBouncer, but has the server plan
//! each statement anew.

use std::sync::Arc;

use muster_actors::runtime::cache::Cache;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row, Statement};

use super::parameters::Parameter;

/// More than the store has statements.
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

    /// Adds the settings to statements that begin a transaction.
    pub fn with_settings(&self, statements: &str) -> Option<String> {
        let rest = statements.strip_prefix("BEGIN")?;
        Some(format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED; {}{rest}",
            self.settings
        ))
    }

    /// A statement's parameter types. The server is asked once, with a statement that is closed in
    /// the same transaction.
    pub async fn types(&self, client: &Client, sql: &str) -> Result<Arc<[Type]>, Error> {
        if let Some(types) = self.types.get(sql) {
            return Ok(types);
        }
        let types: Arc<[Type]> = client.prepare(sql).await?.params().into();
        self.types.insert(sql.to_owned(), types.clone());
        Ok(types)
    }
}

/// A statement that one request can run.
pub(super) enum Prepared {
    Named(Statement),
    Unnamed(String, Arc<[Type]>),
}

impl Prepared {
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
            Self::Unnamed(sql, _) => client.query_typed(sql, &self.typed(parameters)).await,
        }
    }

    pub async fn execute(
        &self,
        client: &Client,
        parameters: &[Parameter<'_>],
    ) -> Result<u64, Error> {
        match self {
            Self::Named(statement) => client.execute(statement, parameters).await,
            Self::Unnamed(sql, _) => client.execute_typed(sql, &self.typed(parameters)).await,
        }
    }

    fn typed<'a>(&self, parameters: &[Parameter<'a>]) -> Vec<(Parameter<'a>, Type)> {
        parameters
            .iter()
            .copied()
            .zip(self.types().iter().cloned())
            .collect()
    }
}
