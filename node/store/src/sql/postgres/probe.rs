//! What a node finds out before it opens its pools: whether a pooler is in the way, which schema is
//! its own, and how many connections it may have.
//!
//! The probe prepares no statement and changes no setting, since behind a pooler both would reach
//! other clients.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_actors::ports::store::StoreError;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::connect::Target;
use super::retries::Retries;
use super::servers::Servers;
use super::session::quoted;
use crate::sql::failure::Failure;

/// A pooler in session mode with no free connection lets the second one wait.
const SECOND_WITHIN: Duration = Duration::from_secs(2);

pub struct Probed {
    /// `None` keeps the search path as it is.
    pub schema: Option<String>,
    /// The lowest of the role's, the database's and the server's limit.
    pub connections_max: usize,
    /// Whether a pooler in transaction mode is in between.
    pub is_pooled: bool,
}

/// Probes the server. Transient failures are retried for as long as `timeout`, since the database
/// may be starting too.
pub async fn probe(target: &Target, timeout: Duration) -> Result<Probed, StoreError> {
    let mut retries = Retries::new();
    let trying = async {
        loop {
            match try_probe(target).await {
                Ok(probed) => return Ok(probed),
                Err(failure) if timeout.is_zero() => return Err(failure.into()),
                Err(failure) => retries.after(failure).await?,
            }
        }
    };

    if timeout.is_zero() {
        return trying.await;
    }

    let ended = tokio::time::timeout(timeout, trying).await;
    ended.unwrap_or_else(|_| Err(retries.over()))
}

async fn try_probe(target: &Target) -> Result<Probed, Failure> {
    let servers = Servers::new(target.secrets.clone());
    let (first, _) = servers.find(target.config.clone()).await?;
    let second = tokio::time::timeout(SECOND_WITHIN, servers.find(target.config.clone())).await;
    let is_pooled = match second {
        Ok(Ok((second, _))) if !target.is_pooled => share_sessions(&first, &second).await?,
        _ => target.is_pooled,
    };

    let limit = "SELECT least(nullif(r.rolconnlimit, -1), nullif(d.datconnlimit, -1),
            current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int)
        FROM pg_roles r, pg_database d WHERE r.rolname = session_user AND d.datname = current_database()";
    let [limit] = row(&first, limit).await?;
    let schema = match &target.schema {
        Some(schema) => Some(schema.clone()),
        None => own_schema(&first).await?,
    };

    Ok(Probed {
        schema,
        is_pooled,
        connections_max: limit.parse().unwrap_or(usize::MAX),
    })
}

/// The first row as text, in which NULL is empty.
async fn row<const N: usize>(client: &Client, query: &str) -> Result<[String; N], Failure> {
    let messages = client.simple_query(query).await?;
    let row = messages.iter().find_map(|message| {
        if let SimpleQueryMessage::Row(row) = message {
            Some(row)
        } else {
            None
        }
    });

    Ok(std::array::from_fn(|at| {
        row.and_then(|row| row.try_get(at).ok()?)
            .unwrap_or_default()
            .to_owned()
    }))
}

/// Whether the two connections fail to have one server process each.
async fn share_sessions(first: &Client, second: &Client) -> Result<bool, Failure> {
    let mut processes = [BTreeSet::new(), BTreeSet::new()];
    for client in [0, 0, 1, 1, 0, 1] {
        let asked = row::<1>([first, second][client], "SELECT pg_backend_pid()");
        let Ok(process) = tokio::time::timeout(SECOND_WITHIN, asked).await else {
            return Ok(false);
        };
        processes[client].insert(process?);
    }
    Ok(processes.iter().any(|seen| seen.len() > 1) || processes[0] == processes[1])
}

/// The first schema of the search path. PostgreSQL would go on to later ones, where another
/// installation's tables may be.
async fn own_schema(client: &Client) -> Result<Option<String>, Failure> {
    let query = "SELECT current_setting('search_path'), (SELECT nspname FROM pg_namespace WHERE nspname = current_user),
            n.nspname, pg_has_role(c.relowner, 'USAGE')
        FROM (SELECT to_regclass('muster_schema') AS id) found
        LEFT JOIN pg_class c ON c.oid = found.id LEFT JOIN pg_namespace n ON n.oid = c.relnamespace";
    let [path, of_user, with_tables, is_owner] = row(client, query).await?;
    let names = path.split(',').map(str::trim).map(|name| {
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
            (of_user.clone(), true)
        } else {
            (name, false)
        }
    });
    let Some((first, is_of_user)) =
        names.find(|(name, _)| !name.is_empty() && !name.starts_with("pg_"))
    else {
        return Err(StoreError::Unavailable(
            "the role's `search_path` contains no schema; set `store.schema` to the PostgreSQL schema \
             for Muster's tables"
                .into(),
        )
        .into());
    };

    if with_tables.is_empty() || with_tables == first {
        return Ok(Some(first));
    }

    // The role made its tables before it had a schema of its name, and may have made more since.
    if is_of_user && is_owner == "t" {
        return Ok(None);
    }

    let first = quoted(&first);
    let with_tables = quoted(&with_tables);
    let problem = format!(
        "cannot tell which schema to use. The default schema is {first}, but Muster's tables are in \
         {with_tables}. If those tables belong to another installation, set `store.schema` to {first}. \
         Otherwise, set it to {with_tables}"
    );
    Err(StoreError::Unavailable(problem).into())
}
