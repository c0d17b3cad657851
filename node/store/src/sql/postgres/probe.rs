//! Inspects the database server before a node opens its connection pools. The probe detects a
//! connection pooler, chooses the schema and reads the connection limit.
//!
//! The probe does not prepare statements or change settings, because behind a pooler both would
//! affect other clients.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio_postgres::{Client, SimpleQueryMessage};

use super::connect::ConnectionTarget;
use super::retries::CallRetries;
use super::servers::ServerFinder;
use super::session::quote_identifier;
use crate::StoreError;
use crate::sql::failure::SqlFailure;

/// The timeout for steps that involve the probe's second connection. A session-mode pooler that has
/// no free connection would make that connection wait indefinitely.
const SECOND_CONNECTION_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ProbeResult {
    /// The schema to use. `None` leaves the search path unchanged.
    pub schema: Option<String>,
    /// The lowest of the connection limits of the role, the database and the server.
    pub connections_max: usize,
    /// Whether connections go through a transaction-mode pooler.
    pub is_pooled: bool,
}

/// Probes the server. Transient failures are retried for as long as `timeout`, since the database
/// may be starting too.
pub async fn probe(
    target: &ConnectionTarget,
    timeout: Duration,
) -> Result<ProbeResult, StoreError> {
    let mut retries = CallRetries::new();
    let retry_loop = async {
        loop {
            match try_probe(target).await {
                Ok(probed) => return Ok(probed),
                Err(failure) if timeout.is_zero() => return Err(failure.into()),
                Err(failure) => retries.back_off(failure).await?,
            }
        }
    };

    if timeout.is_zero() {
        return retry_loop.await;
    }

    let outcome = tokio::time::timeout(timeout, retry_loop).await;
    outcome.unwrap_or_else(|_| Err(retries.into_timeout_error()))
}

async fn try_probe(target: &ConnectionTarget) -> Result<ProbeResult, SqlFailure> {
    let servers = ServerFinder::new(target.secrets.clone());
    let (first, _) = servers.find(target.config.clone()).await?;
    let second = tokio::time::timeout(
        SECOND_CONNECTION_TIMEOUT,
        servers.find(target.config.clone()),
    )
    .await;
    let is_pooled = match second {
        Ok(Ok((second, _))) if !target.is_pooled => {
            detect_transaction_pooler(&first, &second).await?
        }
        _ => target.is_pooled,
    };

    let limit = "SELECT least(nullif(r.rolconnlimit, -1), nullif(d.datconnlimit, -1),
            current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int)
        FROM pg_roles r, pg_database d WHERE r.rolname = session_user AND d.datname = current_database()";
    let [limit] = query_text_row(&first, limit).await?;
    let schema = match &target.schema {
        Some(schema) => Some(schema.clone()),
        None => choose_schema(&first).await?,
    };

    Ok(ProbeResult {
        schema,
        is_pooled,
        connections_max: limit.parse().unwrap_or(usize::MAX),
    })
}

/// Returns the first row of a query as text. NULL becomes an empty string.
async fn query_text_row<const N: usize>(
    client: &Client,
    query: &str,
) -> Result<[String; N], SqlFailure> {
    let messages = client.simple_query(query).await?;
    let row = messages.iter().find_map(|message| {
        if let SimpleQueryMessage::Row(row) = message {
            Some(row)
        } else {
            None
        }
    });

    Ok(std::array::from_fn(|index| {
        row.and_then(|row| row.try_get(index).ok()?)
            .unwrap_or_default()
            .to_owned()
    }))
}

/// Detects a transaction-mode pooler by asking two connections several times for their server
/// process id. Without a pooler, the two connections have different ids, and neither id ever
/// changes.
async fn detect_transaction_pooler(first: &Client, second: &Client) -> Result<bool, SqlFailure> {
    let mut processes = [BTreeSet::new(), BTreeSet::new()];
    for client in [0, 0, 1, 1, 0, 1] {
        let pid_query = query_text_row::<1>([first, second][client], "SELECT pg_backend_pid()");
        let Ok(process) = tokio::time::timeout(SECOND_CONNECTION_TIMEOUT, pid_query).await else {
            return Ok(false);
        };
        processes[client].insert(process?);
    }
    Ok(processes.iter().any(|seen| seen.len() > 1) || processes[0] == processes[1])
}

/// Chooses the first schema of the search path as the only schema to use. PostgreSQL would
/// otherwise also search the later schemas, which may contain another installation's tables.
async fn choose_schema(client: &Client) -> Result<Option<String>, SqlFailure> {
    let query = "SELECT current_setting('search_path'), (SELECT nspname FROM pg_namespace WHERE nspname = current_user),
            n.nspname, pg_has_role(c.relowner, 'USAGE')
        FROM (SELECT to_regclass('muster_schema') AS id) found
        LEFT JOIN pg_class c ON c.oid = found.id LEFT JOIN pg_namespace n ON n.oid = c.relnamespace";
    let [search_path, user_schema, tables_schema, is_owner] = query_text_row(client, query).await?;
    let names = search_path.split(',').map(str::trim).map(|name| {
        match name
            .strip_prefix('"')
            .and_then(|name| name.strip_suffix('"'))
        {
            Some(name) => name.replace("\"\"", "\""),
            None => name.to_lowercase(),
        }
    });

    let mut names = names.map(|name| {
        if name == "$user" {
            (user_schema.clone(), true)
        } else {
            (name, false)
        }
    });
    let Some((first_schema, is_user_schema)) =
        names.find(|(name, _)| !name.is_empty() && !name.starts_with("pg_"))
    else {
        return Err(StoreError::Unavailable(
            "the role's `search_path` contains no schema; set `store.schema` to the PostgreSQL schema \
             for Muster's tables"
                .into(),
        )
        .into());
    };

    if tables_schema.is_empty() || tables_schema == first_schema {
        return Ok(Some(first_schema));
    }

    // The first schema is named after Muster's role, but the role owns tables in a later schema. So
    // the first schema was added after those tables were created, and migrations since then may
    // have created more tables in it. Leave the search path unchanged, so that both schemas are
    // searched.
    if is_user_schema && is_owner == "t" {
        return Ok(None);
    }

    let first_schema = quote_identifier(&first_schema);
    let tables_schema = quote_identifier(&tables_schema);
    let problem = format!(
        "cannot tell which schema to use. The default schema is {first_schema}, but Muster's tables are in \
         {tables_schema}. If those tables belong to another installation, set `store.schema` to {first_schema}. \
         Otherwise, set it to {tables_schema}"
    );
    Err(StoreError::Unavailable(problem).into())
}
