//! During an upgrade, nodes of several releases share the database. This module checks whether a
//! node may start on that database, and finalizes the upgrade. Until an upgrade is finalized, the
//! cluster can be rolled back to the previous release.

use std::time::Duration;

use muster_actors::ports::store::{StoreError, StoreResult};
use muster_protocol::limits::Limits;

use super::{PostgresSettings, clocks, command_pool};
use crate::migrations::{newest_version, rollback, stored_version};
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::pool::PostgresPool;
use crate::sql::{Dialect, Sql, SqlFailure};

/// Fails if this release may no longer run on the store. Otherwise, returns whether the upgrade to
/// this release is finalized. See [`rollback::admit_node`].
pub(super) async fn admit_node(pool: &PostgresPool) -> StoreResult<bool> {
    let version = pool
        .read(|connection| async move { stored_version(&Sql::Postgres(&connection)).await })
        .await?;
    if version > newest_version(Dialect::Postgres) {
        // This node is older than the schema, so it announces itself with an empty write. Every
        // write adds a row to the table `writes`, where the other nodes look for older nodes.
        //
        // The write must come before the check below, because an operator may be finalizing the
        // upgrade right now. With this order, either the other nodes see the write and leave new
        // features off, or the check sees the finalized upgrade and stops this node from starting.
        pool.write(|connection| async move { connection.count("SELECT 1::bigint", &[]).await })
            .await?;
    }

    pool.run_idempotent(|connection| async move {
        rollback::admit_node(&Sql::Postgres(&connection)).await
    })
    .await
}

/// Makes this release the oldest that can run on the store.
///
/// # Errors
/// Fails if the database is unreachable, has the schema of another release, or is in use by an
/// older node.
pub async fn finalize(settings: &PostgresSettings<'_>, limits: &Limits) -> StoreResult<()> {
    let mut target = ConnectionTarget::new(settings, limits)?;
    let pool = command_pool::open(&mut target, limits, Duration::ZERO)
        .await?
        .pool;
    let finalized = Box::pin(pool.run_idempotent(|connection| async move {
        finalize_if_upgraded(&Sql::Postgres(&connection)).await
    }))
    .await;
    pool.close();
    finalized
}

async fn finalize_if_upgraded(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let has_older_node = clocks::any_active_writer_before(newest_version(Dialect::Postgres));
    let problem = if !sql
        .exists("SELECT 1 WHERE to_regclass('clocks') IS NOT NULL", &[])
        .await?
    {
        "there is no store in this database. If Muster's tables are in a separate schema, set `store.schema`"
    } else if sql
        .exists(&format!("SELECT 1 WHERE {has_older_node}"), &[])
        .await?
    {
        "a node of an older release is still active. Upgrade every node, wait one minute, and try again"
    } else {
        return rollback::finalize(sql).await;
    };
    Err(StoreError::Unavailable(problem.into()).into())
}
