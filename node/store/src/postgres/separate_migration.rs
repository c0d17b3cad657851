//! Implements `muster migrate` for PostgreSQL. It does everything for which a node would have to
//! own the tables: it migrates the schema, revokes and grants privileges, and builds indexes.
//!
//! It takes no writer id and records no clock, so running nodes do not count it as a node.

use std::time::Duration;

use muster_protocol::limits::Limits;

use super::{PostgresSettings, command_pool, error_advice, grants, indexes, migrate, requirements};
use crate::migrations::node_roles::{self, SchemaObjects};
use crate::migrations::{self, filter_indexes, stored_version};
use crate::sql::postgres::connect::ConnectionTarget;
use crate::sql::postgres::session::quote_identifier;
use crate::sql::{Sql, SqlFailure, values};
use crate::{StoreError, StoreResult};

/// How often to check whether another process has finished building the indexes.
const INDEX_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Prepares the database for this release's nodes, and lets `new_roles` run nodes. Returns the
/// quoted names of all roles that this run or an earlier one has granted privileges to.
///
/// # Errors
/// Fails if the database is unreachable or too new, if one of `new_roles` does not exist, if a role
/// that is in use was granted privileges by hand, or if the connection's role may not make a
/// necessary change.
pub async fn run(
    settings: &PostgresSettings<'_>,
    limits: &Limits,
    new_roles: &[String],
) -> StoreResult<Vec<String>> {
    let mut target = ConnectionTarget::new(settings, limits)?;
    target.config.application_name("muster migrate");
    let timeout = Duration::from_millis(limits.store_call_timeout_ms);
    let pool = command_pool::open(&mut target, limits, timeout).await?.pool;
    let schema = target.schema.as_deref();
    let migrated = Box::pin(pool.run_once(|connection| async move {
        let sql = Sql::Postgres(&connection);
        migrate_and_grant(&sql, schema, settings.trusted_roles, new_roles).await
    }))
    .await;
    pool.close();
    let migrated = migrated.map_err(|error| error_advice::with_advice(error, &target))?;

    if !migrated.has_indexes {
        Box::pin(build_indexes(settings)).await?;
    }
    Ok(migrated.node_roles)
}

struct MigratedStore {
    node_roles: Vec<String>,
    has_indexes: bool,
}

async fn migrate_and_grant(
    sql: &Sql<'_>,
    schema: Option<&str>,
    trusted_roles: &[String],
    new_roles: &[String],
) -> Result<MigratedStore, SqlFailure> {
    let listed_roles = [trusted_roles, new_roles].concat();

    // Nodes may already be running with a new role. Grant to it first, so that each migration
    // extends its privileges.
    migrations::begin_locked(sql).await?;
    require_roles(sql, new_roles).await?;
    if requirements::has_tables(sql).await? {
        grants::require_used_roles_listed(sql, &listed_roles).await?;
        node_roles::grant_to_all(sql, stored_version(sql).await?, new_roles).await?;
    }
    sql.execute_batch("COMMIT").await?;

    Box::pin(migrate(sql, schema, &listed_roles)).await?;

    // Check again, because a role may have connected or received default privileges meanwhile.
    migrations::begin_locked(sql).await?;
    grants::require_used_roles_listed(sql, &listed_roles).await?;
    let version = stored_version(sql).await?;
    node_roles::grant_to_all(sql, version, new_roles).await?;

    let objects = SchemaObjects::at_version(version);
    let mut quoted_roles = Vec::new();
    for role in node_roles::list(sql).await? {
        if node_roles::can_change_schema(sql, &role, &objects).await? {
            tracing::warn!(
                %role,
                "the nodes' role can still change the schema. It must not be a superuser or a member of the \
                 tables' owner, and must not have CREATE on the schema or TRIGGER on a table"
            );
        }
        quoted_roles.push(quote_identifier(&role));
    }

    let has_indexes = filter_indexes::exist(sql).await?;
    sql.execute_batch("COMMIT").await?;
    Ok(MigratedStore {
        node_roles: quoted_roles,
        has_indexes,
    })
}

async fn require_roles(sql: &Sql<'_>, roles: &[String]) -> Result<(), SqlFailure> {
    let query = "SELECT 1 FROM pg_roles WHERE rolname::text = ?1::text";
    for role in roles {
        if !sql.exists(query, &values![role]).await? {
            let role = quote_identifier(role);
            let problem =
                format!("the role {role} does not exist. Create it before you grant to it");
            return Err(StoreError::Unavailable(problem).into());
        }
    }
    Ok(())
}

/// Returns once the indexes exist. If another process is building them, this waits for it, and
/// takes over if it stops.
async fn build_indexes(settings: &PostgresSettings<'_>) -> StoreResult<()> {
    let with_context = |error| match error {
        StoreError::Unavailable(problem) => StoreError::Unavailable(format!(
            "the store is migrated, but its missing indexes could not be built: {problem}"
        )),
        other => other,
    };

    let mut is_waiting = false;
    while !indexes::create(settings).await.map_err(with_context)? {
        if !is_waiting {
            tracing::info!("waiting for another process to finish building the indexes");
        }
        is_waiting = true;
        tokio::time::sleep(INDEX_POLL_INTERVAL).await;
    }
    Ok(())
}
