//! Checks, without changing anything, that the database is ready for a node. Each error says how
//! `muster migrate` removes the problem.

use super::grants;
use crate::StoreError;
use crate::migrations::node_roles::{self, SchemaObjects};
use crate::migrations::{self, stored_version};
use crate::sql::postgres::session::quote_identifier;
use crate::sql::{Sql, SqlFailure};

pub async fn require_utf8(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let encoding: String = sql
        .one("SELECT current_setting('server_encoding')", &[], |row| {
            row.take()
        })
        .await?;
    if encoding == "UTF8" {
        return Ok(());
    }

    let problem = format!(
        "the database has the encoding {encoding}, but Muster requires UTF8. Create a database with \
        `ENCODING 'UTF8'`"
    );
    Err(StoreError::Unavailable(problem).into())
}

/// Returns whether the connection's role can see Muster's tables.
pub async fn has_tables(sql: &Sql<'_>) -> Result<bool, SqlFailure> {
    // `to_regclass` would cache that the table is missing. The session could then overlook a table
    // that another process creates while this one waits for the migration lock.
    let query =
        "SELECT 1 FROM pg_class WHERE relname = 'muster_schema' AND pg_table_is_visible(oid)";
    sql.exists(query, &[]).await
}

/// Fails if a node that migrates the store would have to change the schema or revoke a grant.
pub async fn require_migrated(
    sql: &Sql<'_>,
    schema: Option<&str>,
    trusted_roles: &[String],
) -> Result<(), SqlFailure> {
    if !has_tables(sql).await? {
        let schema = quote_identifier(schema.unwrap_or("public"));
        let problem = format!(
            "the node's role sees no tables of Muster in the schema {schema}, and `store.migrate` is off. Run \
             `muster migrate --grant-to ROLE` with the same `store.schema`, as a role that may create tables"
        );
        return Err(StoreError::Unavailable(problem).into());
    }

    let version = stored_version(sql).await?;
    if migrations::check_postgres(sql, version).await? {
        return Err(migrations::outdated_error(sql.dialect(), version).into());
    }

    match grants::find_untrusted(sql, trusted_roles).await?.first() {
        Some(grant) => Err(grant.startup_error().into()),
        None => Ok(()),
    }
}

/// Fails if the connection's role lacks a privilege that a node needs. Without this check, the node
/// would fail much later, for example during an erasure or after a failover.
pub async fn check_privileges(sql: &Sql<'_>) -> Result<(), SqlFailure> {
    let role: String = sql
        .one("SELECT current_user::text", &[], |row| row.take())
        .await?;
    let objects = SchemaObjects::at_version(stored_version(sql).await?);
    let missing = node_roles::missing_privileges(sql, &role, &objects).await?;
    let privileges = match missing.as_slice() {
        [] => return Ok(()),
        [only] => only.clone(),
        [first, others @ ..] => format!("{first}, and {} more", others.len()),
    };

    let problem = format!(
        "the role {} lacks privileges that a node needs: {privileges}. Run `muster migrate --grant-to ROLE` \
         as the tables' owner",
        quote_identifier(&role)
    );
    Err(StoreError::Unavailable(problem).into())
}
