//! Revokes other database roles' access to Muster's tables, which contain secrets. This is needed
//! because some hosting providers automatically give the roles of their web API access to every new
//! table.

use crate::StoreError;
use crate::migrations::{self, node_roles};
use crate::sql::postgres::session::quote_identifier;
use crate::sql::{Row, Sql, SqlFailure, values};

/// One role's privileges on some of Muster's tables and sequences.
pub struct UntrustedGrant {
    /// The role's name. `None` stands for PUBLIC.
    role: Option<String>,
    relations: String,
    pub is_revocable: bool,
    /// Whether this connection or a running node uses the role.
    is_in_use: bool,
}

impl UntrustedGrant {
    #[must_use]
    pub fn role(&self) -> String {
        self.role
            .as_deref()
            .map_or_else(|| "PUBLIC".into(), quote_identifier)
    }

    /// Returns the startup error for a node that cannot revoke this grant, because it does not own
    /// the tables or does not migrate the store.
    #[must_use]
    pub fn startup_error(&self) -> StoreError {
        let role = self.role();
        StoreError::Unavailable(format!(
            "{role} has privileges on Muster's tables, which hold secrets. To revoke them, run `muster migrate` as \
             the tables' owner. To keep them, list that role in store.trusted_roles"
        ))
    }
}

/// Returns the grants to all roles except the tables' owner, the trusted roles, the roles that
/// `muster migrate` has granted to, and the roles that running nodes use.
pub async fn find_untrusted(
    sql: &Sql<'_>,
    trusted: &[String],
) -> Result<Vec<UntrustedGrant>, SqlFailure> {
    let mut grants = find_unlisted(sql, trusted).await?;
    grants.retain(|grant| !grant.is_in_use);
    Ok(grants)
}

/// Fails if a role keeps its privileges only because it is in use. Migrations do not extend such a
/// role's privileges, and once it is idle, the nodes of other roles refuse to start.
pub async fn require_used_roles_listed(
    sql: &Sql<'_>,
    trusted: &[String],
) -> Result<(), SqlFailure> {
    let grants = find_unlisted(sql, trusted).await?;
    let Some(grant) = grants
        .iter()
        .find(|grant| grant.is_in_use && grant.is_revocable)
    else {
        return Ok(());
    };

    let role = grant.role();
    Err(StoreError::Unavailable(format!(
        "the role {role} is in use, and has privileges on Muster's tables that `muster migrate` did not grant. If \
         nodes use it, add `--grant-to {role}`, so that it also gets privileges on new tables. Otherwise, list it \
         in store.trusted_roles, both here and on the nodes"
    ))
    .into())
}

/// Like [`find_untrusted`], but includes the roles that are in use.
async fn find_unlisted(
    sql: &Sql<'_>,
    trusted: &[String],
) -> Result<Vec<UntrustedGrant>, SqlFailure> {
    let query = "SELECT r.rolname::text, string_agg(DISTINCT c.oid::regclass::text, ', '), bool_and(pg_has_role(c.relowner, 'USAGE')),
            bool_or(r.rolname IS NOT DISTINCT FROM current_user OR EXISTS (SELECT 1 FROM pg_stat_activity
                WHERE usesysid = r.oid AND datname = current_database() AND application_name = 'muster'))
        FROM pg_class c CROSS JOIN aclexplode(c.relacl) a LEFT JOIN pg_roles r ON r.oid = a.grantee
        WHERE c.relname = ANY(string_to_array(?1, ',')) AND pg_table_is_visible(c.oid) AND a.grantee <> c.relowner
            AND (r.oid IS NULL OR pg_has_role(c.relowner, 'USAGE') OR NOT pg_has_role(r.oid, 'USAGE'))
        GROUP BY 1 ORDER BY 1";

    let read = |row: &mut Row<'_>| {
        Ok(UntrustedGrant {
            role: row.take()?,
            relations: row.take()?,
            is_revocable: row.take()?,
            is_in_use: row.take()?,
        })
    };
    let mut grants = sql
        .many(
            query,
            &values![migrations::postgres_relations().as_str()],
            read,
        )
        .await?;

    let granted_roles = node_roles::list(sql).await?;
    grants.retain(|grant| {
        !trusted
            .iter()
            .chain(&granted_roles)
            .any(|role| role == grant.role.as_deref().unwrap_or("PUBLIC"))
    });
    Ok(grants)
}

/// Revokes the grants that untrusted roles hold. Fails if the node's role may not revoke one of
/// them.
pub async fn revoke(sql: &Sql<'_>, trusted: &[String]) -> Result<(), SqlFailure> {
    migrations::begin_locked(sql).await?;
    for grant in find_untrusted(sql, trusted).await? {
        if !grant.is_revocable {
            return Err(grant.startup_error().into());
        }

        let role = grant.role();
        sql.execute_batch(&format!(
            "REVOKE ALL ON {} FROM {role} CASCADE",
            grant.relations
        ))
        .await?;
        tracing::warn!(%role, "Muster revoked an untrusted PostgreSQL role's access to Muster's tables, which contain secrets. To \
         let a role keep its privileges, add the role to `store.trusted_roles`");
    }

    sql.execute_batch("COMMIT").await
}
