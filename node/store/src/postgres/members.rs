//! Stores the *registry*, a table with one row for each running node of a cluster. Each node
//! regularly rewrites (*renews*) its own row. See `muster_protocol::cluster::registry`.

use muster_protocol::base::node_key::NodeKey;
use muster_protocol::cluster::registry::{Registration, RegistryRow};
use tokio_postgres::Row;

use super::clocks::IS_ACTIVE;
use crate::sql::Dialect;
use crate::sql::pages::saturating_i64;
use crate::sql::postgres::pool::{PostgresPool, SqlFailure};
use crate::{StoreResult, migrations};

const AGE_MS: &str = "(extract(epoch FROM clock_timestamp() - at) * 1000)::bigint";

/// Writes a node's row, and returns the recent rows of the registry. The result may lack the node's
/// own row.
pub async fn renew(pool: &PostgresPool, own: &Registration) -> StoreResult<Vec<RegistryRow>> {
    let format = migrations::newest_version(Dialect::Postgres);
    // An attempt that timed out can still commit later, and must not replace a newer renewal.
    let statement = &format!(
        "WITH renewed AS (
            INSERT INTO cluster_members (node, incarnation, renewal, is_working, unheard, format, at)
            VALUES ($1, $2, $3, $4, $5, {format}, clock_timestamp())
            ON CONFLICT (node, incarnation) DO UPDATE
            SET renewal = excluded.renewal, is_working = excluded.is_working, unheard = excluded.unheard, at = excluded.at
            WHERE cluster_members.renewal < excluded.renewal)
        SELECT node, incarnation, renewal, is_working, unheard, {AGE_MS} FROM cluster_members WHERE {IS_ACTIVE}"
    );
    let name = own.key.name.as_str();
    let incarnation = saturating_i64(own.key.incarnation);
    let renewal = saturating_i64(own.renewal);
    let is_working = own.is_working;
    let unheard: Vec<String> = own.unheard.iter().map(NodeKey::to_string).collect();
    let unheard = &unheard.join(" ");

    pool.run_idempotent(|connection| async move {
        let rows = connection
            .query(
                statement,
                &[&name, &incarnation, &renewal, &is_working, unheard],
            )
            .await?;
        rows.iter().map(read_row).collect()
    })
    .await
}

/// Deletes the row of a process that is shutting down.
pub async fn remove(pool: &PostgresPool, key: &NodeKey) -> StoreResult<()> {
    let name = key.name.as_str();
    let incarnation = saturating_i64(key.incarnation);
    let statement = "DELETE FROM cluster_members WHERE node = $1 AND incarnation = $2";
    pool.run_idempotent(|connection| async move {
        connection
            .execute(statement, &[&name, &incarnation])
            .await?;
        Ok(())
    })
    .await
}

fn read_row(row: &Row) -> Result<RegistryRow, SqlFailure> {
    // An age is negative if the database's clock was set back.
    let number = |column: usize| -> Result<u64, SqlFailure> {
        Ok(u64::try_from(row.try_get::<_, i64>(column)?).unwrap_or(0))
    };
    let name: &str = row.try_get(0)?;
    let unheard: &str = row.try_get(4)?;

    Ok(RegistryRow {
        registration: Registration {
            key: NodeKey {
                name: name.into(),
                incarnation: number(1)?,
            },
            renewal: number(2)?,
            is_working: row.try_get(3)?,
            unheard: unheard.split(' ').filter_map(parse_key).collect(),
        },
        age_ms: number(5)?,
    })
}

fn parse_key(text: &str) -> Option<NodeKey> {
    let (name, incarnation) = text.split_once('#')?;
    Some(NodeKey {
        name: name.into(),
        incarnation: incarnation.parse().ok()?,
    })
}
