//! Read-only check of a PostgreSQL server, for `muster doctor`. Unlike opening the store, it runs
//! no migration.

use std::collections::BTreeSet;
use std::time::Duration;

use muster_protocol::base::time::Timestamp;
use muster_protocol::limits::Limits;

use super::command_pool::{self, CommandPool};
use super::{
    PostgresSettings, clocks, direct, error_advice, grants, origin, requirements, was_copied,
};
use crate::damage::Damage;
use crate::sql::Sql;
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::pool::{PooledConnection, SqlFailure};
use crate::sql::postgres::servers::ServerFinder;
use crate::verify::verify;
use crate::{StoreError, StoreResult, migrations};

/// The properties of a server that a node depends on.
pub struct Inspection {
    pub version: String,
    pub encoding: String,
    pub is_read_only: bool,
    pub fsync: bool,
    pub may_create_tables: bool,
    pub has_tables: bool,
    /// Whether the store has been copied to another database.
    pub was_copied: bool,
    /// Whether the next start has to create or change tables.
    pub needs_migration: bool,
    /// The database roles that will lose their privileges on Muster's tables when a node next
    /// starts.
    pub foreign_roles: Vec<String>,
    /// How many connections the node's role may have.
    pub connections_max: usize,
    /// How far the local clock is ahead of the server's.
    pub clock_ahead_ms: i64,
    pub replication: Replication,
    /// Whether a node can read the WAL timeline, by which it detects a point-in-time restore.
    pub shows_timeline: bool,
}

/// What the server shows about its standbys.
pub struct Replication {
    /// Whether a commit of Muster waits for a standby.
    pub is_synchronous: bool,
    /// The number of connected standbys and other receivers of the write-ahead log.
    pub standbys: u64,
    /// How many of those standbys are known to be asynchronous, so that commits do not wait for
    /// them. Only a role with `pg_monitor` can see this.
    pub asynchronous_standbys: u64,
}

/// Connects as a node would and reads the server's settings.
///
/// # Errors
/// Fails if it finds a problem that would prevent a node from starting. Some problems, such as a
/// read-only server, have their own field in `Inspection`. They are reported in that field instead.
pub async fn inspect(
    settings: &PostgresSettings<'_>,
    limits: &Limits,
    clock: fn() -> Timestamp,
) -> StoreResult<Inspection> {
    let mut target = ConnectionTarget::new(settings, limits)?;
    let CommandPool {
        pool,
        connections_max,
    } = command_pool::open(&mut target, limits, Duration::ZERO).await?;

    let schema = target.schema.as_deref();
    let found = pool
        .read(|connection| async move {
            read_properties(&connection, schema, settings, connections_max, clock).await
        })
        .await;
    pool.close();
    found.map_err(|error| error_advice::with_advice(error, &target))
}

/// Returns whether the URL leads to several different servers that accept writes.
///
/// # Errors
/// Fails if the settings are invalid.
pub async fn has_several_primaries(
    settings: &PostgresSettings<'_>,
    limits: &Limits,
) -> StoreResult<bool> {
    let target = ConnectionTarget::new(settings, limits)?;
    let servers = ServerFinder::new(target.secrets.clone());
    Ok(servers.has_several_primaries(&target.config).await)
}

/// Adds the store's damaged rows to `found`, as they are found.
///
/// # Errors
/// Fails if the tables cannot be read, or if the URL points to a transaction-mode pooler.
pub async fn find_damage(
    settings: &PostgresSettings<'_>,
    found: &mut BTreeSet<Damage>,
) -> StoreResult<()> {
    let run = async |sql: Sql<'_>, _: Option<&str>| Box::pin(verify(&sql, found)).await;
    Ok(Box::pin(direct::with_connection(settings, run)).await?)
}

async fn read_properties(
    connection: &PooledConnection,
    schema: Option<&str>,
    settings: &PostgresSettings<'_>,
    connections_max: usize,
    clock: fn() -> Timestamp,
) -> Result<Inspection, SqlFailure> {
    let query = "SELECT current_setting('server_version'), current_setting('server_encoding'),
        current_setting('transaction_read_only')::boolean, current_setting('fsync')::boolean,
        coalesce((SELECT has_schema_privilege(oid, 'CREATE') AND has_schema_privilege(oid, 'USAGE') FROM pg_namespace
            WHERE nspname = coalesce($1::text, current_schema())), has_database_privilege(current_database(), 'CREATE')),
        (SELECT pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = to_regclass('muster_schema'))";
    let (clock_ahead_ms, _) = clocks::measure_offset(connection, clock).await?;
    let row = connection.one(query, &[&schema]).await?;
    let sql = Sql::Postgres(connection);
    if settings.skips_migration {
        requirements::require_migrated(&sql, schema, settings.trusted_roles).await?;
    }

    let owns_tables: Option<bool> = row.try_get(5)?;
    let version = match owns_tables {
        Some(_) => {
            sql.one(
                "SELECT coalesce(max(version), 0) FROM muster_schema",
                &[],
                |row| row.take(),
            )
            .await?
        }
        None => 0,
    };

    let needs_migration = migrations::check_postgres(&sql, version).await?;
    if needs_migration && owns_tables == Some(false) {
        return Err(StoreError::Unavailable(
            "the PostgreSQL role must be owner of the tables to migrate them (42501)".into(),
        )
        .into());
    }

    let mut untrusted_grants = Vec::new();
    if owns_tables.is_some() {
        requirements::check_privileges(&sql).await?;
        untrusted_grants = grants::find_untrusted(&sql, settings.trusted_roles).await?;
    }
    if let Some(grant) = untrusted_grants.iter().find(|grant| !grant.is_revocable) {
        return Err(grant.startup_error().into());
    }

    Ok(Inspection {
        version: row.try_get(0)?,
        encoding: row.try_get(1)?,
        is_read_only: row.try_get(2)?,
        fsync: row.try_get(3)?,
        may_create_tables: row.try_get(4)?,
        has_tables: owns_tables.is_some(),
        was_copied: was_copied(&sql).await?,
        needs_migration,
        foreign_roles: untrusted_grants
            .iter()
            .map(grants::UntrustedGrant::role)
            .collect(),
        connections_max,
        clock_ahead_ms,
        replication: read_replication(&sql).await?,
        shows_timeline: origin::shows_timeline(&sql).await?,
    })
}

async fn read_replication(sql: &Sql<'_>) -> Result<Replication, SqlFailure> {
    let query = "SELECT trim(current_setting('synchronous_standby_names')) <> ''
            AND current_setting('synchronous_commit') NOT IN ('off', 'local'),
        count(*), count(*) FILTER (WHERE sync_state IN ('async', 'potential')) FROM pg_stat_replication";
    sql.one(query, &[], |row| {
        Ok(Replication {
            is_synchronous: row.take()?,
            standbys: row.take()?,
            asynchronous_standbys: row.take()?,
        })
    })
    .await
}
